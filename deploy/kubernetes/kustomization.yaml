# See deploy/kubernetes/README.md. From the root of the repository:
#   python -m distroml.kubernetes secrets deploy/kubernetes/secrets
#   kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: distroml
images:
  - {name: distroml, newName: distroml, newTag: latest} # where you have pushed it
resources:
  - secrets # made by the first command above
  - namespace.yaml
  - services.yaml
  - voters.yaml
  - learners.yaml
  - network-policy.yaml
  - training-job.yaml
  - operator.yaml
  - rbac.yaml
configMapGenerator:
  - name: distroml-nodes # any setting of `distroml-node --help`, for voters and learners alike
    literals:
      - VOTERS=distroml-0=distroml-0.distroml-nodes:7101,distroml-1=distroml-1.distroml-nodes:7101,distroml-2=distroml-2.distroml-nodes:7101
      - DISTROML_LISTEN=0.0.0.0:7101
      - DISTROML_HTTP=0.0.0.0:8101
      - DISTROML_HTTPS=true
      - DISTROML_ELECTION_TIMEOUT_MS=1000 # network volumes sync more slowly than local disks
      - DISTROML_STALE_READS_MS=900000
  - name: distroml-learners
    literals:
      - LEARNER_SLOTS=2 # keep the requests in learners.yaml in step with it
  - name: distroml-operator
    literals:
      - MIN_LEARNERS=1
      - MAX_LEARNERS=8
