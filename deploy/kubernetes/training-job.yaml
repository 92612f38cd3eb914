apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: trainingjobs.distroml.io
spec:
  group: distroml.io
  scope: Namespaced
  names: {kind: TrainingJob, plural: trainingjobs, singular: trainingjob, shortNames: [tj]}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Step, type: integer, jsonPath: .status.step}
        - {name: Workers, type: integer, jsonPath: .status.workers}
        - {name: Restarts, type: integer, jsonPath: .status.restarts}
        - {name: Synced, type: string, jsonPath: '.status.conditions[?(@.type=="Synced")].status'}
        - {name: Job, type: string, jsonPath: .status.jobId}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, jsonPath: .status.message, priority: 1}
      schema:
        openAPIV3Schema:
          description: A job of DistroML. It is submitted once, and cancelled when this is deleted.
          type: object
          required: [spec]
          properties:
            spec:
              description: As in DistroML's API; `distroml spec` lists the fields. The condition Synced reports mistakes.
              type: object
              # The cluster checks it, so this definition fits every version and drops no misspelt field.
              x-kubernetes-preserve-unknown-fields: true
            status:
              type: object
              properties:
                observedGeneration: {type: integer, format: int64}
                phase: {type: string, description: "Pending or Rejected until it is submitted, then the job's status."}
                message: {type: string, description: Why it is in this phase.}
                jobId: {type: string, description: For `distroml logs` and the other commands.}
                project: {type: string}
                step: {type: integer, format: int64}
                totalSteps: {type: integer, format: int64}
                checkpointStep: {type: integer, format: int64, description: Of the newest checkpoint.}
                workers: {type: integer, description: The ranks that it has now.}
                restarts: {type: integer}
                startTime: {type: string, format: date-time}
                completionTime: {type: string, format: date-time}
                conditions:
                  description: Synced, Running, Complete and Failed.
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string}
                      message: {type: string}
                      lastTransitionTime: {type: string, format: date-time}
