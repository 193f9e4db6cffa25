apiVersion: v1
kind: Pod
metadata:
  annotations:
    config.linkerd.io/skip-inbound-ports: 4567,4568,5601
    pawl.dev/admin-port: "5601"
    pawl.dev/cli: "true"
    pawl.dev/image: registry.example.org:5000/pawl/sidecar:2.0.0
    pawl.dev/injected: "1.2.3"
    pawl.dev/policies: payments, leases,tree
    pawl.dev/port: "5600"
    pawl.dev/socket: "true"
    traffic.sidecar.istio.io/excludeInboundPorts: "5601"
  generateName: app-
  labels:
    pawl.dev/inject: "true"
spec:
  aFieldOfTomorrow:
    is:
    - kept
    - 1.5
  containers:
  - env:
    - name: PAWL_URL
      value: http://127.0.0.1:5600
    - name: PAWL_TOKEN_FILE
      value: /var/run/pawl/token/token
    - name: LOCKS
      value: $(PAWL_URL)/v1/locks
    - name: PAWL_SOCKET
      value: /mine
    image: app:1
    name: app
    ports:
    - containerPort: 4600
    - containerPort: 5600
      protocol: UDP
    volumeMounts:
    - mountPath: /var/run/pawl/tokens
      name: data
    - mountPath: /var/run/pawl/token
      name: pawl-token
      readOnly: true
    - mountPath: /var/run/pawl/socket
      name: pawl-socket
      readOnly: true
    - mountPath: /usr/local/bin/pawl
      name: pawl-cli
      readOnly: true
      subPath: pawl
  - env:
    - name: PAWL_URL
      value: http://127.0.0.1:5600
    - name: PAWL_TOKEN_FILE
      value: /var/run/pawl/token/token
    - name: PAWL_SOCKET
      value: /var/run/pawl/socket/pawl.sock
    image: proxy:1
    name: proxy
    volumeMounts:
    - mountPath: /var/run/pawl/token
      name: pawl-token
      readOnly: true
    - mountPath: /var/run/pawl/socket
      name: pawl-socket
      readOnly: true
    - mountPath: /usr/local/bin/pawl
      name: pawl-cli
      readOnly: true
      subPath: pawl
  initContainers:
  - env:
    - name: PAWL_POLICIES
      value: /etc/pawl/policies
    - name: PAWL_SECRETS
      value: /etc/pawl/secrets
    - name: PAWL_UNTRUSTED_POLICIES
      value: "true"
    - name: PAWL_LISTEN
      value: 127.0.0.1:5600
    - name: PAWL_ADMIN
      value: "[::]:5601"
    - name: POD_NAME
      valueFrom:
        fieldRef:
          apiVersion: v1
          fieldPath: metadata.name
    - name: PAWL_DRAIN_TIMEOUT
      value: 3s
    - name: PAWL_LOG_FORMAT
      value: json
    - name: PAWL_TOKEN_FILE
      value: /var/run/pawl/token/token
    - name: PAWL_SOCKET
      value: /var/run/pawl/socket/pawl.sock
    - name: PAWL_COPY_CLI
      value: /var/run/pawl/cli/pawl
    - name: PAWL_SHARED_FILES
      value: "true"
    image: registry.example.org:5000/pawl/sidecar:2.0.0
    imagePullPolicy: IfNotPresent
    name: pawl-sidecar
    ports:
    - containerPort: 5601
      name: pawl-admin
      protocol: TCP
    resources:
      limits:
        memory: 1Gi
      requests:
        cpu: 50m
        memory: 64Mi
    restartPolicy: Always
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
      runAsGroup: 65532
      runAsNonRoot: true
      runAsUser: 65532
      seccompProfile:
        type: RuntimeDefault
    startupProbe:
      exec:
        command:
        - /pawl-sidecar
        - --probe
      failureThreshold: 6
      periodSeconds: 1
      timeoutSeconds: 10
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - mountPath: /etc/pawl/policies
      name: pawl-policies
      readOnly: true
    - mountPath: /etc/pawl/secrets
      name: pawl-secrets
      readOnly: true
    - mountPath: /var/run/pawl/token
      name: pawl-token
    - mountPath: /var/run/pawl/socket
      name: pawl-socket
    - mountPath: /var/run/pawl/cli
      name: pawl-cli
    - mountPath: /var/run/secrets/kubernetes.io/serviceaccount
      name: pawl-api-access
      readOnly: true
  - env:
    - name: PAWL_URL
      value: http://127.0.0.1:5600
    - name: PAWL_TOKEN_FILE
      value: /var/run/pawl/token/token
    - name: PAWL_SOCKET
      value: /var/run/pawl/socket/pawl.sock
    image: app:1
    name: migrate
    volumeMounts:
    - mountPath: /var/run/pawl/token
      name: pawl-token
      readOnly: true
    - mountPath: /var/run/pawl/socket
      name: pawl-socket
      readOnly: true
    - mountPath: /usr/local/bin/pawl
      name: pawl-cli
      readOnly: true
      subPath: pawl
  volumes:
  - emptyDir: {}
    name: data
  - name: pawl-policies
    projected:
      sources:
      - configMap:
          name: pawl-policy-payments
          optional: true
      - configMap:
          name: pawl-policy-leases
          optional: true
      - configMap:
          name: pawl-policy-tree
          optional: true
      - downwardAPI:
          items:
          - fieldRef:
              apiVersion: v1
              fieldPath: metadata.annotations['pawl.dev/restarted']
            path: restarted
  - name: pawl-secrets
    projected:
      sources:
      - secret:
          items:
          - key: username
            path: payments/redis/username
          - key: password
            path: payments/redis/password
          name: redis
          optional: true
      - secret:
          items:
          - key: username
            path: payments/sentinel/sentinel-username
          - key: password
            path: payments/sentinel/sentinel-password
          name: sentinel
          optional: true
      - secret:
          items:
          - key: ca.crt
            path: payments/redis-ca/ca.crt
          name: redis-ca
          optional: true
      - secret:
          items:
          - key: tls.crt
            path: payments/redis-client/tls.crt
          - key: tls.key
            path: payments/redis-client/tls.key
          name: redis-client
          optional: true
      - secret:
          items:
          - key: username
            path: tree/zk/username
          - key: password
            path: tree/zk/password
          name: zk
          optional: true
  - emptyDir:
      medium: Memory
      sizeLimit: 64Ki
    name: pawl-token
  - emptyDir:
      medium: Memory
      sizeLimit: 64Ki
    name: pawl-socket
  - emptyDir:
      medium: Memory
      sizeLimit: 32Mi
    name: pawl-cli
  - name: pawl-api-access
    projected:
      sources:
      - serviceAccountToken:
          expirationSeconds: 3607
          path: token
      - configMap:
          items:
          - key: ca.crt
            path: ca.crt
          name: kube-root-ca.crt
      - downwardAPI:
          items:
          - fieldRef:
              apiVersion: v1
              fieldPath: metadata.namespace
            path: namespace
