apiVersion: apps/v1
kind: Deployment
metadata:
  name: distroml-operator
  labels: {app.kubernetes.io/name: distroml-operator}
spec:
  replicas: 1
  strategy: {type: Recreate} # two would undo each other's drains; jobs go on without any
  selector:
    matchLabels: {app.kubernetes.io/name: distroml-operator}
  template:
    metadata:
      labels: {app.kubernetes.io/name: distroml-operator}
    spec:
      serviceAccountName: distroml-operator
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: operator
          image: distroml
          imagePullPolicy: IfNotPresent
          command: [tini, --, python, -m, distroml.kubernetes]
          args:
            - run
            - --namespace=$(NAMESPACE)
            - --learner-slots=$(LEARNER_SLOTS)
            - --min-learners=$(MIN_LEARNERS)
            - --max-learners=$(MAX_LEARNERS)
            - --health-url=http://0.0.0.0:8080/health
          envFrom:
            - configMapRef: {name: distroml-learners}
            - configMapRef: {name: distroml-operator}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: DISTROML_URL, value: "https://distroml:8101"}
            - {name: DISTROML_CA_FILE, value: /etc/distroml/ca.crt}
            - {name: DISTROML_TOKEN_FILE, value: /etc/distroml/admin-token}
          ports:
            - {name: health, containerPort: 8080}
          livenessProbe:
            httpGet: {port: health, path: /health}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: credentials, mountPath: /etc/distroml, readOnly: true}
      volumes:
        - {name: credentials, secret: {secretName: distroml-operator, defaultMode: 0440}}
