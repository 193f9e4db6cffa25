# Three replicas, cert-manager, everything of the Prometheus operator.
# helm: --api-versions monitoring.coreos.com/v1/ServiceMonitor,monitoring.coreos.com/v1/PodMonitor,monitoring.coreos.com/v1/PrometheusRule
crds:
  enabled: false
global:
  imageRegistry: registry.example.org/mirror
  # Of another chart beside this one.
  environment: production
commonLabels:
  team: platform
imagePullSecrets:
  - name: registry
sidecar:
  imagePullSecrets:
    - name: mirror
  logLevel: info,pawl_sidecar=debug
  cloudIdentityHosts: [acme.blob.core.windows.net, "minio.storage:9000"]
  allowImageAnnotation: true
  extraEnv:
    - name: NODE
      valueFrom: { fieldRef: { fieldPath: status.hostIP } }
    - name: OTEL_EXPORTER_OTLP_ENDPOINT
      value: http://$(NODE):4318
operator:
  replicas: 3
  image:
    digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  priorityClassName: system-cluster-critical
  tolerations:
    - key: node-role.kubernetes.io/control-plane
      operator: Exists
  podAnnotations:
    example.org/owner: platform
  podLabels:
    example.org/tier: control
  annotations:
    example.org/page: "yes"
  extraEnv:
    - name: OTEL_EXPORTER_OTLP_ENDPOINT
      value: http://otel:4318
serviceAccount:
  annotations:
    example.org/role: pawl
webhook:
  certificates:
    mode: certManager
    certManager:
      issuerRef: { kind: ClusterIssuer, name: internal }
networkPolicy:
  enabled: true
  adminFrom:
    - namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } }
  webhookFrom:
    - ipBlock: { cidr: 10.0.0.0/16 }
  apiServerTo:
    - ipBlock: { cidr: 10.0.0.1/32 }
  extraEgress:
    - to: [{ podSelector: { matchLabels: { app: otel } } }]
      ports: [{ port: 4318 }]
metrics:
  serviceMonitor:
    labels: { release: prometheus }
    interval: 15s
  podMonitor:
    labels: { release: prometheus }
    interval: 15s
  prometheusRule:
    labels: { release: prometheus }
  dashboard:
    annotations: { grafana_folder: Pawl }
admin:
  serviceLabels: { scrape: "yes" }
extraObjects:
  - apiVersion: scheduling.k8s.io/v1
    kind: PriorityClass
    metadata:
      name: locks
      labels:
        app.kubernetes.io/name: pawl
        app.kubernetes.io/instance: pawl
        app.kubernetes.io/version: "1"
        app.kubernetes.io/managed-by: Helm
        app.kubernetes.io/component: extra
    value: 1000
  - |
    apiVersion: v1
    kind: ConfigMap
    metadata:
      name: {{ include "pawl.fullname" . }}-contact
      namespace: {{ .Release.Namespace }}
      labels:
        {{- include "pawl.labels" (dict "root" $ "component" "extra") | nindent 4 }}
    data:
      team: {{ .Values.commonLabels.team }}
