# Rows of a Postgres that expire by its clock: safe, and it works through PgBouncer in transaction mode.
# For a pooler without TLS, add ?sslmode=disable to the URL.
apiVersion: pawl.dev/v1alpha1
kind: LockPolicy
metadata:
  name: orders
spec:
  purpose: Correctness
  backend:
    postgres:
      url: postgres://pgbouncer:6432/app
      mode: Row
      credentialsSecretRef:
        name: db
  sidecar:
    auth: Token
