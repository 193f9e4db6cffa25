# Changes of a policy. The API server accepts all of them. A sidecar without an operator refuses those that move the keys.
#
# name     what is tried
# base     the policy of policies/ that it starts from
# from     fields that are set before, by path; null takes the field away
# to       fields that the change sets in addition
# field    a field that moves the keys; left out where the change is no move

# --- another backend ---
- {name: another backend, base: postgres, from: {spec.purpose: Correctness}, to: {spec.backend.postgres: null, spec.backend.etcd: {endpoints: ["http://etcd"]}}, field: spec.backend}
- {name: to Leases, base: etcd, from: {spec.purpose: Correctness}, to: {spec.backend.etcd: null, spec.backend.kubernetes: {}}, field: spec.backend}
- {name: to Correctness and another backend at once, base: redis, from: {}, to: {spec.purpose: Correctness, spec.backend.redis: null, spec.backend.kubernetes: {}}, field: spec.backend}
- {name: to Efficiency and another backend at once, base: kubernetes, from: {spec.purpose: Correctness}, to: {spec.purpose: Efficiency, spec.backend.kubernetes: null, spec.backend.memory: {}}, field: spec.backend}
- {name: another backend for Efficiency, base: redis, from: {spec.purpose: Efficiency}, to: {spec.backend.redis: null, spec.backend.memory: {}}, field: spec.backend}
- {name: another server for Efficiency, base: redis, from: {spec.purpose: Efficiency}, to: {spec.backend.redis.url: "redis://other:6379", spec.keys.prefix: x}, field: spec.backend}

# --- postgres ---
- {name: another host, base: postgres, from: {spec.purpose: Correctness}, to: {spec.backend.postgres.url: "postgres://other:5432/app"}, field: spec.backend}
- {name: another database, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://db/app"}, to: {spec.backend.postgres.url: "postgres://db/other"}, field: spec.backend}
- {name: another database after a dot, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://db.example/shop.prod"}, to: {spec.backend.postgres.url: "postgres://db.example/shop.test"}, field: spec.backend}
- {name: another port, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://db:5432/app"}, to: {spec.backend.postgres.url: "postgres://db:5433/app"}, field: spec.backend}
- {name: a further server of the cluster, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://a:5432/app"}, to: {spec.backend.postgres.url: "postgres://u@b:5432,a:5432/app"}}
- {name: one server of the cluster is replaced, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://a,b/app"}, to: {spec.backend.postgres.url: "postgres://b,c/app"}}
- {name: other servers, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://a,b/app"}, to: {spec.backend.postgres.url: "postgres://c,d/app"}, field: spec.backend}
- {name: another database of the same servers, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://a,b/app"}, to: {spec.backend.postgres.url: "postgres://a,b/other"}, field: spec.backend}
- {name: from a server to a socket, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://run/app"}, to: {spec.backend.postgres.url: "postgres:///app?host=/run"}, field: spec.backend}
- {name: another socket, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres:///app?host=/run/a"}, to: {spec.backend.postgres.url: "postgres:///app?host=/run/b"}, field: spec.backend}
- {name: another database at a socket, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres:///app?host=/run/a"}, to: {spec.backend.postgres.url: "postgres:///other?host=/run/a"}, field: spec.backend}
- {name: another user at a socket, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres:///app?host=/run/a"}, to: {spec.backend.postgres.url: "postgres://me@/app?host=/run/a"}}
- {name: another schema, base: postgres, from: {spec.purpose: Correctness}, to: {spec.backend.postgres.schema: other}, field: spec.backend}
- {name: another user, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://a@db:5432/app"}, to: {spec.backend.postgres.url: "postgresql://b@db:5432/app"}}
- {name: no user any more, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://a@[::1]:5432/app"}, to: {spec.backend.postgres.url: "postgres://[::1]:5432/app"}}
- {name: an sslmode, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://db/app"}, to: {spec.backend.postgres.url: "postgres://db/app?sslmode=require"}}
- {name: another database with an sslmode, base: postgres, from: {spec.purpose: Correctness, spec.backend.postgres.url: "postgres://db/app?sslmode=require"}, to: {spec.backend.postgres.url: "postgres://db/other?sslmode=require"}, field: spec.backend}
- {name: credentials and tls, base: postgres, from: {spec.purpose: Correctness}, to: {spec.backend.postgres.credentialsSecretRef: {name: new}, spec.backend.postgres.tls: {}}}
- {name: another mode on the same tables, base: postgres, from: {spec.purpose: Correctness}, to: {spec.backend.postgres.mode: Row}}

# --- etcd ---
- {name: another cluster, base: etcd, from: {spec.purpose: Correctness, spec.backend.etcd.endpoints: ["http://a:2379"]}, to: {spec.backend.etcd.endpoints: ["http://b:2379", "http://c:2379"]}, field: spec.backend}
- {name: further members, base: etcd, from: {spec.purpose: Correctness, spec.backend.etcd.endpoints: ["http://a:2379"]}, to: {spec.backend.etcd.endpoints: ["http://b:2379", "http://a:2379"]}}
- {name: the same members by TLS, base: etcd, from: {spec.purpose: Correctness, spec.backend.etcd.endpoints: ["http://a:2379"]}, to: {spec.backend.etcd.endpoints: ["https://a:2379"], spec.backend.etcd.tls: {}}}

# --- bucket ---
- {name: another folder, base: bucket, from: {spec.purpose: Correctness}, to: {spec.backend.bucket.url: "s3://locks/other"}, field: spec.backend}
- {name: another endpoint, base: bucket, from: {spec.purpose: Correctness}, to: {spec.backend.bucket.endpoint: "http://minio"}, field: spec.backend}
- {name: a corrected region, base: bucket, from: {spec.purpose: Correctness}, to: {spec.backend.bucket.region: eu-west-1}}

# --- zookeeper ---
- {name: another ensemble, base: zookeeper, from: {spec.purpose: Correctness, spec.backend.zookeeper.servers: ["a:2181"]}, to: {spec.backend.zookeeper.servers: ["b:2181"]}, field: spec.backend}
- {name: another chroot, base: zookeeper, from: {spec.purpose: Correctness}, to: {spec.backend.zookeeper.chroot: /other}, field: spec.backend}
- {name: one server less, base: zookeeper, from: {spec.purpose: Correctness, spec.backend.zookeeper.servers: ["a:2181", "b:2181"]}, to: {spec.backend.zookeeper.servers: ["b:2181"]}}
- {name: zookeeper by TLS, base: zookeeper, from: {spec.purpose: Correctness}, to: {spec.backend.zookeeper.tls: {}}}

# --- prefix, purpose and the rest ---
- {name: another prefix, base: kubernetes, from: {spec.purpose: Correctness}, to: {spec.keys.prefix: shared}, field: spec.keys.prefix}
- {name: no prefix any more, base: kubernetes, from: {spec.purpose: Correctness, spec.keys.prefix: shared}, to: {spec.keys.prefix: null}, field: spec.keys.prefix}
- {name: the purpose alone, base: kubernetes, from: {spec.purpose: Correctness}, to: {spec.purpose: Efficiency}}
- {name: to Correctness where it is, base: etcd, from: {spec.purpose: Efficiency}, to: {spec.purpose: Correctness}}
- {name: times, base: kubernetes, from: {spec.purpose: Correctness}, to: {spec.lease: {ttl: 20s, maxTtl: 1m}, spec.acquire.maxWait: 2m}}
