apiVersion: v2
name: pawl
description: The Pawl operator, the LockPolicy CRD and the webhook that injects a distributed lock sidecar into pods
type: application
version: 0.2.0
appVersion: 0.2.0
# ValidatingAdmissionPolicy is stable since 1.30; native sidecars are on by default since 1.29.
kubeVersion: ">=1.30.0-0"
home: https://github.com/pawl-dev/pawl
icon: https://raw.githubusercontent.com/pawl-dev/pawl/main/docs/icon.svg
sources:
  - https://github.com/pawl-dev/pawl
keywords:
  - lock
  - distributed-lock
  - lease
  - fencing
  - leader-election
  - sidecar
  - operator
maintainers:
  - name: The Pawl authors
    url: https://github.com/pawl-dev/pawl
# For Artifact Hub. The test `charts` holds versions and examples against the chart and docs/examples.
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
  artifacthub.io/operatorCapabilities: Seamless Upgrades
  artifacthub.io/images: |
    - name: pawl-operator
      image: ghcr.io/pawl-dev/pawl-operator:0.2.0
      platforms: [linux/amd64, linux/arm64]
    - name: pawl-sidecar
      image: ghcr.io/pawl-dev/pawl-sidecar:0.2.0
      platforms: [linux/amd64, linux/arm64]
  artifacthub.io/crds: |
    - kind: LockPolicy
      version: v1alpha1
      name: lockpolicies.pawl.dev
      displayName: Lock policy
      description: Which backend stores the locks, how long a lease lasts, and which keys and limits apply
  artifacthub.io/crdsExamples: |
    - apiVersion: pawl.dev/v1alpha1
      kind: LockPolicy
      metadata:
        name: nightly
      spec:
        purpose: Correctness
        backend:
          kubernetes: {}
        lease:
          ttl: 15s
    - apiVersion: pawl.dev/v1alpha1
      kind: LockPolicy
      metadata:
        name: payments
      spec:
        purpose: Correctness
        backend:
          postgres:
            url: postgres://db:5432/app
            mode: Advisory
            credentialsSecretRef:
              name: db
        lease:
          ttl: 10s
        keys:
          allow: ["account/*", "order/*"]
    - apiVersion: pawl.dev/v1alpha1
      kind: LockPolicy
      metadata:
        name: jobs
      spec:
        purpose: Efficiency
        backend:
          redis:
            url: redis://redis:6379/0
            credentialsSecretRef:
              name: redis
        lease:
          ttl: 10s
        acquire:
          wait: 5s
          order: Fifo
  artifacthub.io/changes: |
    - kind: added
      description: The operator, the webhook and the LockPolicy CRD
      links:
        - name: Changelog
          url: https://github.com/pawl-dev/pawl/blob/main/CHANGELOG.md
  artifacthub.io/links: |
    - name: Documentation
      url: https://github.com/pawl-dev/pawl/blob/main/docs/README.md
    - name: Installation
      url: https://github.com/pawl-dev/pawl/blob/main/docs/install.md
    - name: Support
      url: https://github.com/pawl-dev/pawl/issues
