apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: bank-postgres
spec:
  purpose: Correctness
  backend:
    postgres:
      url: postgres://pawl-demo-postgres:5432/bank?sslmode=disable
      credentialsSecretRef: {name: pawl-demo-postgres}
