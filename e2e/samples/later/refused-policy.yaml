apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: postgres
spec:
  purpose: Correctness
  backend:
    postgres:
      url: postgres://db:5432/app
  lease:
    addition: 1
