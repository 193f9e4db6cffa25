apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: bucket
spec:
  purpose: Correctness
  backend:
    bucket:
      url: s3://locks/pawl
