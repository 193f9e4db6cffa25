apiVersion: v1
kind: Pod
metadata:
  annotations:
    config.linkerd.io/skip-inbound-ports: 4567,4568,4601
    pawl.dev/injected: "1.2.3"
    pawl.dev/policies: jobs
    traffic.sidecar.istio.io/excludeInboundPorts: "4601"
  generateName: app-
  labels:
    pawl.dev/inject: "true"
spec:
  containers:
  - env:
    - name: PAWL_URL
      value: http://127.0.0.1:4600
    image: app:1
    name: app
  initContainers:
  - env:
    - name: PAWL_POLICIES
      value: /etc/pawl/policies
    - name: PAWL_SECRETS
      value: /etc/pawl/secrets
    - name: PAWL_UNTRUSTED_POLICIES
      value: "true"
    - name: PAWL_LISTEN
      value: 127.0.0.1:4600
    - name: PAWL_ADMIN
      value: "[::]:4601"
    - name: POD_NAME
      valueFrom:
        fieldRef:
          apiVersion: v1
          fieldPath: metadata.name
    - name: PAWL_DRAIN_TIMEOUT
      value: 3s
    - name: PAWL_LOG_FORMAT
      value: json
    image: ghcr.io/pawl-dev/pawl-sidecar:1.2.3
    imagePullPolicy: IfNotPresent
    name: pawl-sidecar
    ports:
    - containerPort: 4601
      name: pawl-admin
      protocol: TCP
    resources:
      limits:
        memory: 640Mi
      requests:
        cpu: 50m
        memory: 16Mi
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
  volumes:
  - name: pawl-policies
    projected:
      sources:
      - configMap:
          name: pawl-policy-jobs
          optional: true
      - downwardAPI:
          items:
          - fieldRef:
              apiVersion: v1
              fieldPath: metadata.annotations['pawl.dev/restarted']
            path: restarted
