{{- if .Values.admissionPolicies.enabled }}
{{- $labels := include "pawl.labels" (dict "root" $ "component" "operator") }}
# A sidecar sends the Secrets that its policy names to the server that the policy names. So whoever
# chooses that server must be allowed to read those Secrets.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ include "pawl.fullname" . }}-policy-secrets
  labels:
    {{- $labels | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [pawl.dev]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [lockpolicies]
  matchConditions:
    - name: sets-the-backend
      expression: request.operation == 'CREATE' || object.spec.backend != oldObject.spec.backend
  variables:
    # The schema allows exactly one kind of server.
    - name: server
      expression: dyn(object.spec.backend).map(kind, dyn(object.spec.backend)[kind])[0]
  # Each reference has its own expression, because one expression may call the authorizer only twice.
  validations:
    {{- range list "credentialsSecretRef" "sentinel.credentialsSecretRef" "tls.caSecretRef" "tls.clientCertSecretRef" }}
    {{- $name := printf "variables.server.?%s.?name" (replace "." ".?" .) }}
    - expression: >-
        !{{ $name }}.hasValue() ||
        authorizer.group('').resource('secrets').namespace(request.namespace).name({{ $name }}.value()).check('get').allowed()
      reason: Forbidden
      messageExpression: >-
        'to set spec.backend, you need permission to get the Secret "' + string({{ $name }}.orValue('')) +
        '" in {{ . }}, because sidecars send it to the server'
    {{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ include "pawl.fullname" . }}-policy-secrets
  labels:
    {{- $labels | nindent 4 }}
spec:
  policyName: {{ include "pawl.fullname" . }}-policy-secrets
  validationActions: [Deny]
{{- end }}
