# Rows and advisory locks of a Postgres: safe, and no commit waits for the disk. Needs a direct connection, not one through
# a pooler. The Secret `db` in the same namespace has `username` and `password`.
# For a server without TLS, add ?sslmode=disable to the URL.
apiVersion: pawl.dev/v1alpha1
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
