name: Bug
description: Pawl does not behave as documented
labels: [bug]
body:
  - type: markdown
    attributes:
      value: If two callers held one exclusive lock at the same time, report it privately (see SECURITY.md).
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: how
    attributes:
      label: How can we reproduce it?
      description: Commands, or the seed that `make nemesis` printed.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version of Pawl
      placeholder: output of `pawl-sidecar --version`
    validations:
      required: true
  - type: dropdown
    id: backend
    attributes:
      label: Backend
      options: [memory, redis, redlock, "postgres, mode Advisory", "postgres, mode Row", kubernetes, none]
    validations:
      required: true
  - type: textarea
    id: policy
    attributes:
      label: LockPolicy
      description: "`kubectl get lockpolicy NAME -o yaml`, with its status."
      render: yaml
  - type: textarea
    id: logs
    attributes:
      label: Logs and `/status` of the sidecar
      description: "`kubectl logs POD -c pawl-sidecar`. Pawl never logs passwords or a complete leaseId."
      render: text
