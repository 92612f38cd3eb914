"""The text of ``distroml-run --help``."""

from typing import Final

HELP: Final = """\
usage: distroml-run [OPTIONS] SCRIPT [ARGUMENTS]

Runs a script as torchrun does, and recovers from killed ranks and lost hosts.
Options are also read from the environment: --nproc-per-node from PET_NPROC_PER_NODE.
Under srun, Slurm supplies the hosts, ranks, endpoint and run id that are not given.
With DISTROML_TORCHRUN=1, torchrun and the tools that call it start this program instead.

Ranks:
  --nproc-per-node N      ranks on this host: a number, gpu, cpu or auto (default: 1)
  -m, --module            SCRIPT is a module, as for python -m
  --no-python             SCRIPT is a program of any kind
  --run-path              run SCRIPT with this interpreter, even with --no-python
  --start-method METHOD   matters only with --run-path, where it must be spawn
  --role NAME             the ranks' ROLE_NAME (default: default)
  --virtual-local-rank    each rank has LOCAL_RANK 0 and sees only its own GPU
  --numa-binding MODE     bind each rank to CPUs near its GPU: node, socket, exclusive
                          or core-complex

Hosts:
  --nnodes N|MIN:MAX      hosts that train; extra hosts are spares (default: 1). With a
                          range, the run shrinks and grows as hosts go and come
  --standalone            one host, on free ports
  --rdzv-endpoint ADDR    HOST:PORT of the rendezvous
  --rdzv-backend NAME     static or c10d (default: static)
  --rdzv-id ID            name of the run, the same on all hosts
  --rdzv-conf K=V,...     settings of the rendezvous, such as join_timeout
  --master-addr HOST      with static: the first host (default: 127.0.0.1)
  --master-port PORT      with static: its port
  --node-rank N           with static: the number of this host; from MAX on, a spare
  --local-addr HOST       address at which the others reach this host

Output:
  --log-dir DIR           folder for log files and the run's record
  -r, --redirects WHICH   write to files: 1 stdout, 2 stderr, 3 both; by rank as 0:1,1:2
  -t, --tee WHICH         like --redirects, but also print the output
  --local-ranks-filter RANKS
                          print only these local ranks, such as 0,1
  --log-line-prefix-template TEXT
                          for --tee, with ${role_name} ${local_rank} ${rank} ${hostname}
  --duplicate-stdout-filters WORDS, --duplicate-stderr-filters WORDS
                          collect the lines of --tee that have one of these words

Failures and signals:
  --max-restarts N        restart N times, after any failure (default: after kills, lost
                          hosts and GPU or network errors, but not the script's own)
  --monitor-interval S    seconds between status checks; exits are noticed at once
  --signals-to-handle S   signals to forward (default: SIGTERM,SIGINT,SIGHUP,SIGQUIT)
  --shutdown-timeout S    seconds from such a signal to SIGKILL (default: 30)

Beyond torchrun:
  --in-place              Trainer, Lightning and Accelerate recover without losing a step
  --state-dir DIR         keep the state in this folder or bucket when the run ends early,
                          so that the same command continues from it
  --state-every TIME      also write it this often (default: 5m, or more if that is slow)
  --keep-every-n-steps N  besides the two newest states, keep one for every N steps
  --state-from DIR[@STEP] begin a new --state-dir with a copy of that state (default: newest)
  --accept-changes        continue despite changed arguments, values or ranks, or from a
                          state that is another task's or that other users can write
  --keep-batch-of N       widen or narrow the batches of the script's DataLoaders, so that
                          a step has the global batch that it would have on N ranks
  --requeue               requeue the Slurm job once the state is kept before its time limit
  --spares N              under srun, keep N of the hosts back to replace lost ones
  --on-restart=WORDS      arguments to add at a restart; * matches the newest save
  --set-aside             rename a save that a failure left incomplete
  --hang-limit TIME       restart after this long without a step or output, such as 10m
  --fail-on-warning       end the run if its ranks train different models or the same
                          batches, or if its values stop being finite
  --no-standby            keep no standby processes
  --list-hooks            print the hooks that DistroML has put into the first local rank
  --hooks-off FEATURES    turn off those of the listed features, as in watch,undo, or all
  --dashboard-port PORT   on 127.0.0.1 (default: a free one)
  --key-file FILE         the key that all hosts share (default: $DISTROML_RUN_KEY, or
                          under srun one in your home directory)
  --insecure              allow a rendezvous without a shared key
  -h, --help              print this text

Refused: --print-completion, and plugins for --logs-specs. Ignored: --event-log-handler.

Afterwards, 'distroml report' explains the run's failures, and writes its page.

Exit codes: 0 all ranks succeeded, 1 a failure or signal, 2 invalid usage.
"""
