{{- define "demo.policySpec" -}}
{{- $name := include "demo.fullname" . -}}
{{- $backend := .Values.policy.backend -}}
{{- if hasPrefix "postgres" $backend }}
purpose: Correctness
backend:
  postgres:
    url: postgres://{{ $name }}-postgres:5432/bank?sslmode=disable
    mode: {{ if eq $backend "postgres-row" }}Row{{ else }}Advisory{{ end }}
    credentialsSecretRef:
      name: {{ $name }}-postgres
{{- else if eq $backend "redis" }}
purpose: Efficiency
backend:
  redis:
    url: redis://{{ $name }}-redis-0.{{ $name }}-redis:6379
    credentialsSecretRef:
      name: {{ $name }}-redis
{{- else if eq $backend "redlock" }}
purpose: Efficiency
backend:
  redlock:
    nodes:
      {{- range $node := until (int .Values.redis.nodes) }}
      - url: redis://{{ $name }}-redis-{{ $node }}.{{ $name }}-redis:6379
      {{- end }}
    credentialsSecretRef:
      name: {{ $name }}-redis
acquire:
  order: Any
lease:
  # A restarted node may have lost locks, so it joins the quorum only after this time.
  maxTtl: 30s
{{- else if eq $backend "etcd" }}
purpose: Correctness
backend:
  etcd:
    endpoints:
      - http://{{ $name }}-etcd:{{ include "demo.coordinatorPort" . }}
{{- else if eq $backend "zookeeper" }}
purpose: Correctness
backend:
  zookeeper:
    servers:
      - {{ $name }}-zookeeper:{{ include "demo.coordinatorPort" . }}
{{- else }}
purpose: Correctness
backend:
  kubernetes: {}
{{- end }}
{{- end -}}
{{- if and (not .Values.policy.create) (eq .Values.bank.lockMode "sidecar") (ne .Values.policy.backend "postgres-advisory") }}
{{- fail (printf "policy.backend=%s has no effect with policy.create=false, because your LockPolicy %s selects the backend; add --set policy.create=true,policy.name=" .Values.policy.backend (include "demo.policy" .)) }}
{{- end }}
{{- if and .Values.policy.create (eq .Values.bank.lockMode "sidecar") }}
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: {{ include "demo.policy" . }}
  namespace: {{ .Release.Namespace | toYaml }}
  labels:
    {{- include "demo.labels" (dict "root" $ "component" "policy") | nindent 4 }}
spec:
  {{- mergeOverwrite (include "demo.policySpec" . | fromYaml) (deepCopy .Values.policy.spec) | toYaml | nindent 2 }}
{{- end }}
