# Voters keep the log, copies of checkpoints and the admin token. They run no jobs.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: distroml
  labels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
spec:
  replicas: 3 # as many as VOTERS names; fixed once the cluster is founded
  serviceName: distroml-nodes
  podManagementPolicy: Parallel # only all voters together found a cluster; updates still go one by one
  selector:
    matchLabels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
  template:
    metadata:
      labels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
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
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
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
            - --peers=$(VOTERS)
            - --slots=0
            - --admin-token-file=/etc/distroml/admin-token
          envFrom:
            - configMapRef: {name: distroml-nodes}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - name: DISTROML_ALLOWED_HOSTS
              value: distroml,distroml.$(NAMESPACE),distroml.$(NAMESPACE).svc,distroml.$(NAMESPACE).svc.cluster.local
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
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 4Gi} # none for CPU: a throttled leader looks lost
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/distroml}
            - {name: credentials, mountPath: /etc/distroml, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: credentials, secret: {secretName: distroml-voters, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 50Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: distroml
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: distroml, app.kubernetes.io/component: voter}
