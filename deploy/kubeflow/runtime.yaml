# A runtime for Kubeflow's TrainJob that starts distroml-run on each pod. docs/run/schedulers.md shows how to use it.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: ClusterTrainingRuntime
metadata:
  name: distroml
  labels:
    trainer.kubeflow.org/framework: torch
spec:
  # With this policy, Kubeflow gives each pod torchrun's PET_* variables, which distroml-run reads too.
  mlPolicy:
    numNodes: 1
    torch: {}
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels:
                trainer.kubeflow.org/trainjob-ancestor-step: trainer
            spec:
              completionMode: Indexed
              # A lost pod is replaced by itself, while the others keep their memory and wait for it.
              backoffLimitPerIndex: 6
              maxFailedIndexes: 0
              # A pod on an unreachable host never finishes terminating. A podFailurePolicy would wait for that.
              podReplacementPolicy: TerminatingOrFailed
              # A launcher succeeds only if the whole run has. A replacement that comes too late would wait, and fail.
              successPolicy:
                rules:
                  - succeededCount: 1
              template:
                spec:
                  restartPolicy: Never
                  # The ranks get 30 seconds after SIGTERM, and the launcher then writes the state and leaves.
                  terminationGracePeriodSeconds: 60
                  containers:
                    - name: node
                      # Any image with DistroML installed. A TrainJob can name its own.
                      image: distroml
                      imagePullPolicy: IfNotPresent
                      command: [distroml-run]
                      env:
                        # Kubeflow's Python SDK replaces the command by one that calls torchrun.
                        - name: DISTROML_TORCHRUN
                          value: "1"
                        - name: DISTROML_RUN_KEY
                          valueFrom:
                            secretKeyRef: {name: distroml-run, key: key}
                      volumeMounts:
                        - {name: shared-memory, mountPath: /dev/shm}
                  volumes:
                    # The default of 64 MiB is too small for NCCL and for DataLoader workers.
                    - name: shared-memory
                      emptyDir: {medium: Memory}
