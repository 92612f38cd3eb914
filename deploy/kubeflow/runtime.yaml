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
              # A lost pod is replaced by itself, while the others keep their memory and wait for it.
              backoffLimit: 6
              podFailurePolicy:
                rules:
                  # Evictions and preemptions use up no retry.
                  - action: Ignore
                    onPodConditions:
                      - type: DisruptionTarget
                        status: "True"
                  # A wrong command line would fail again.
                  - action: FailJob
                    onExitCodes:
                      containerName: node
                      operator: In
                      values: [2]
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
