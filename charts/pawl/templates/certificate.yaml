{{- if eq .Values.webhook.certificates.mode "certManager" }}
{{- $issuer := .Values.webhook.certificates.certManager.issuerRef }}
{{- if not $issuer }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ include "pawl.webhook" . }}
  namespace: {{ .Release.Namespace | toYaml }}
  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "webhook") | nindent 4 }}
spec:
  selfSigned: {}
---
{{- end }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ include "pawl.webhook" . }}
  namespace: {{ .Release.Namespace | toYaml }}
  labels:
    {{- include "pawl.labels" (dict "root" $ "component" "webhook") | nindent 4 }}
spec:
  secretName: {{ include "pawl.webhook" . }}-tls
  duration: {{ .Values.webhook.certificates.certManager.duration }}
  renewBefore: {{ .Values.webhook.certificates.certManager.renewBefore }}
  {{- if not $issuer }}
  # A self-signed certificate needs a subject. The DNS name could exceed its limit of 64 bytes.
  commonName: {{ include "pawl.webhook" . }}
  {{- end }}
  dnsNames:
    - {{ include "pawl.webhook" . }}.{{ .Release.Namespace }}.svc
  privateKey:
    algorithm: ECDSA
    size: 256
    rotationPolicy: Always
  usages: [digital signature, server auth]
  issuerRef:
    {{- if $issuer }}
    {{- toYaml $issuer | nindent 4 }}
    {{- else }}
    kind: Issuer
    name: {{ include "pawl.webhook" . }}
    {{- end }}
{{- end }}
