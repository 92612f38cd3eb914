# Learners run the jobs. They are a StatefulSet because a certificate names its node, and because the
# operator has to know which pod goes next. It sets `replicas`, so that is left out here.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: distroml-learner
  labels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: learner}
spec:
  serviceName: distroml-nodes
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: learner}
  template:
    metadata:
      labels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: learner}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      enableServiceLinks: false # the variables of our Services would be taken for misspelt settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: distroml
          imagePullPolicy: IfNotPresent
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/distroml/node
            - --http-url=https://$(POD_NAME).distroml-nodes.$(NAMESPACE).svc:8101
            - --tls-ca=/etc/distroml/ca.crt
            - --tls-cert=/etc/distroml/$(POD_NAME).crt
            - --tls-key=/etc/distroml/$(POD_NAME).key
            - --join=$(VOTERS)
            - --advertise=$(POD_IP):7101
            - --slots=$(LEARNER_SLOTS)
            - --auth
          envFrom:
            - configMapRef: {name: distroml-nodes}
            - configMapRef: {name: distroml-learners}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: peers, containerPort: 7101}
            - {name: https, containerPort: 8101}
          startupProbe:
            httpGet: {scheme: HTTPS, port: https, path: /health}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: {scheme: HTTPS, port: https, path: /health}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {scheme: HTTPS, port: https, path: "/ready?leader=optional"}
            periodSeconds: 3
            timeoutSeconds: 3
          resources:
            requests: {cpu: "2", memory: 4Gi}
            limits: {memory: 16Gi} # what is in /dev/shm counts
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/distroml}
            - {name: credentials, mountPath: /etc/distroml, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: credentials
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: distroml-learners}
              - secret: {name: distroml-more-learners, optional: true} # those beyond 512
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}} # for data loaders and NCCL
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
---
# One at a time, so that the ranks on the others still have a job's state.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: distroml-learner
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: learner}
