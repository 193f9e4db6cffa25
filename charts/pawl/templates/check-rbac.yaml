{{- if include "pawl.hasCheck" . }}
{{- $labels := include "pawl.labels" (dict "root" $ "component" "check") }}
# Who the startup check and `helm test` are. It may try to make a pod, by a dry run; that it may not make one is seen to
# by the policy below.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "pawl.check" . }}
  namespace: {{ .Release.Namespace | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "pawl.check" . }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  failurePolicy: Fail
  # Only what the Role below allows, because the API server converts each object that a policy matches.
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: {{ include "pawl.checkNamespace" . | toYaml }}
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["*"]
        operations: [CREATE]
        resources: [pods]
  matchConditions:
    - name: by-the-check
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "pawl.check" . }}'
  validations:
    - expression: request.?dryRun.orValue(false)
      message: the Pawl webhook check may only make dry-run requests
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "pawl.check" . }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  policyName: {{ include "pawl.check" . }}
  validationActions: [Deny]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "pawl.check" . }}
  namespace: {{ include "pawl.checkNamespace" . | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [pods]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "pawl.check" . }}
  namespace: {{ include "pawl.checkNamespace" . | toYaml }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "pawl.check" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "pawl.check" . }}
    namespace: {{ .Release.Namespace | toYaml }}
{{- end }}
