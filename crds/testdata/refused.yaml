# Policies that are refused: by the API server, by the sidecar on files, and in the cluster tests.
#
# name     what is tried
# base     the policy of policies/ that it starts from
# set      fields to set, by path; null takes the field away
# field    the field that the refusal names
# message  what the refusal says (a part of it)
# by       rule (CEL), schema (bounds and types), strict (unknown field) or metadata (name, kind)

# --- backend: exactly one ---
- {name: no backend, base: memory, set: {spec.backend.memory: null}, field: spec.backend, message: must have exactly one of, by: rule}
- {name: two backends, base: memory, set: {spec.backend.redis: {url: "redis://redis:6379"}}, field: spec.backend, message: must have exactly one of, by: rule}
- {name: three backends, base: kubernetes, set: {spec.backend.memory: {}, spec.backend.etcd: {endpoints: ["http://etcd"]}, spec.purpose: Efficiency}, field: spec.backend, message: must have exactly one of, by: rule}
- {name: backend left out, base: memory, set: {spec.backend: null}, field: spec.backend, message: is required, by: schema}
- {name: unknown backend, base: memory, set: {spec.backend.consul: {}}, field: spec.backend.consul, message: is not a known field, by: strict}
- {name: a field in memory, base: memory, set: {spec.backend.memory.size: 1}, field: spec.backend.memory.size, message: is not a known field, by: strict}
- {name: a backend that is no object, base: memory, set: {spec.backend.memory: true}, field: spec.backend.memory, message: must be an object, by: schema}

# --- purpose ---
- {name: Correctness on redis, base: redis, set: {spec.purpose: Correctness}, field: spec.purpose, message: redis and redlock are BestEffort, by: rule}
- {name: Correctness on redlock, base: redlock, set: {spec.purpose: Correctness}, field: spec.purpose, message: redis and redlock are BestEffort, by: rule}
- {name: Correctness on memory, base: memory, set: {spec.purpose: Correctness}, field: spec.purpose, message: memory backend only excludes callers of the same sidecar, by: rule}
- {name: unknown purpose, base: memory, set: {spec.purpose: Fun}, field: spec.purpose, message: "must be one of Efficiency, Correctness", by: schema}

# --- redis ---
- {name: redis without a place, base: redis, set: {spec.backend.redis.url: null}, field: spec.backend.redis, message: "must have exactly one of url, sentinel, cluster", by: rule}
- {name: url and sentinel, base: redis, set: {spec.backend.redis.sentinel: {masterName: m, nodes: ["s:26379"]}}, field: spec.backend.redis, message: must have exactly one of url, by: rule}
- {name: sentinel and cluster, base: redis-sentinel, set: {spec.backend.redis.cluster: {nodes: ["c:6379"]}}, field: spec.backend.redis, message: must have exactly one of url, by: rule}
- {name: "file:", base: redis, set: {spec.backend.redis.url: "file:///etc/passwd"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: "http:", base: redis, set: {spec.backend.redis.url: "http://redis:6379"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: "unix: without a path", base: redis, set: {spec.backend.redis.url: "unix:///"}, field: spec.backend.redis.url, message: "unix:///path/to/redis.sock", by: rule}
- {name: "unix: with a host", base: redis, set: {spec.backend.redis.url: "unix://run/redis.sock"}, field: spec.backend.redis.url, message: "unix:///path/to/redis.sock", by: rule}
- {name: "unix: with another parameter", base: redis, set: {spec.backend.redis.url: "unix:///run/redis.sock?pass=hunter2"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: tls at a socket, base: redis, set: {spec.backend.redis.url: "unix:///run/redis.sock", spec.backend.redis.tls: {}}, field: spec.backend.redis.tls, message: is not supported with a Unix socket, by: rule}
- {name: a node at a socket, base: redlock, set: {spec.backend.redlock.nodes: [{url: "unix:///run/a.sock"}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: "must be redis://host:port", by: rule}
- {name: tokens that are forgotten too soon, base: redis, set: {spec.backend.redis.keepTokens: 119m}, field: spec.backend.redis.keepTokens, message: must be between 2h and 720h, by: rule}
- {name: tokens that are kept for ever, base: redis, set: {spec.backend.redis.keepTokens: 721h}, field: spec.backend.redis.keepTokens, message: must be between 2h and 720h, by: rule}
- {name: tokens that nodes forget too soon, base: redlock, set: {spec.backend.redlock.keepTokens: 1h}, field: spec.backend.redlock.keepTokens, message: must be between 2h and 720h, by: rule}
- {name: no scheme, base: redis, set: {spec.backend.redis.url: "redis:6379"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: upper-case scheme, base: redis, set: {spec.backend.redis.url: "REDIS://redis:6379"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: port out of range, base: redis, set: {spec.backend.redis.url: "redis://redis:65536"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: database that is no number, base: redis, set: {spec.backend.redis.url: "redis://redis/zero"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: parameters, base: redis, set: {spec.backend.redis.url: "redis://redis/0?protocol=resp3"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: a line feed, base: redis, set: {spec.backend.redis.url: "redis://redis:6379\n"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: password, base: redis, set: {spec.backend.redis.url: "redis://:hunter2@redis:6379"}, field: spec.backend.redis.url, message: must not contain a password, by: rule}
- {name: user and password, base: redis, set: {spec.backend.redis.url: "rediss://app:hunter2@redis:6379"}, field: spec.backend.redis.url, message: must not contain a password, by: rule}
- {name: password with a slash, base: redis, set: {spec.backend.redis.url: "redis://:hun/ter2@redis:6379"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: two at signs, base: redis, set: {spec.backend.redis.url: "redis://a@b@redis:6379"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: link-local, base: redis, set: {spec.backend.redis.url: "redis://169.254.10.20:6379"}, field: spec.backend.redis.url, message: must not be a link-local address, by: rule}
- {name: metadata behind a user, base: redis, set: {spec.backend.redis.url: "redis://x@169.254.169.254:80"}, field: spec.backend.redis.url, message: must not be a link-local address, by: rule}
- {name: metadata by name, base: redis, set: {spec.backend.redis.url: "redis://Metadata.Google.Internal:80"}, field: spec.backend.redis.url, message: or a metadata service, by: rule}
- {name: metadata of Alibaba, base: redis, set: {spec.backend.redis.url: "redis://100.100.100.200:80"}, field: spec.backend.redis.url, message: or a metadata service, by: rule}
- {name: link-local of IPv6, base: redis, set: {spec.backend.redis.url: "redis://[fe80::1]:6379"}, field: spec.backend.redis.url, message: must not be a link-local address, by: rule}
- {name: IPv4 in IPv6, base: redis, set: {spec.backend.redis.url: "redis://[::ffff:a9fe:a9fe]:80"}, field: spec.backend.redis.url, message: must not be a link-local address, by: rule}
- {name: address as one number, base: redis, set: {spec.backend.redis.url: "redis://2852039166:80"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: address in hexadecimal, base: redis, set: {spec.backend.redis.url: "redis://0xa9fea9fe:80"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: address in octal, base: redis, set: {spec.backend.redis.url: "redis://0251.0376.0251.0376:80"}, field: spec.backend.redis.url, message: "must be redis://", by: rule}
- {name: empty url, base: redis, set: {spec.backend.redis.url: ""}, field: spec.backend.redis.url, message: must have at least 1 characters, by: schema}
- {name: url that is too long, base: redis, set: {spec.backend.redis.url: "redis://AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA:6379"}, field: spec.backend.redis.url, message: must have at most 512 characters, by: schema}
- {name: tls without rediss, base: redis, set: {spec.backend.redis.tls: {}}, field: spec.backend.redis.tls, message: "requires a rediss:// URL", by: rule}
- {name: insecure tls, base: redis-cluster, set: {spec.backend.redis.tls.insecureSkipVerify: true}, field: spec.backend.redis.tls.insecureSkipVerify, message: is not a known field, by: strict}
- {name: password in the policy, base: redis, set: {spec.backend.redis.password: hunter2}, field: spec.backend.redis.password, message: is not a known field, by: strict}
- {name: Secret of another namespace, base: redis-sentinel, set: {spec.backend.redis.credentialsSecretRef.namespace: kube-system}, field: spec.backend.redis.credentialsSecretRef.namespace, message: is not a known field, by: strict}
- {name: Secret without name, base: redis, set: {spec.backend.redis.credentialsSecretRef: {}}, field: spec.backend.redis.credentialsSecretRef.name, message: is required, by: schema}
- {name: key of a Secret by path, base: redis-sentinel, set: {spec.backend.redis.credentialsSecretRef.passwordKey: "../other"}, field: spec.backend.redis.credentialsSecretRef.passwordKey, message: must match, by: schema}
- {name: Secret by path, base: redis-sentinel, set: {spec.backend.redis.credentialsSecretRef.name: "../other"}, field: spec.backend.redis.credentialsSecretRef.name, message: must match, by: schema}
- {name: server name with a scheme, base: redis-cluster, set: {spec.backend.redis.tls.serverName: "https://redis"}, field: spec.backend.redis.tls.serverName, message: must match, by: schema}
- {name: too many replicas, base: redis, set: {spec.backend.redis.waitReplicas: 6}, field: spec.backend.redis.waitReplicas, message: must be between 0 and 5, by: schema}
- {name: negative replicas, base: redis, set: {spec.backend.redis.waitReplicas: -1}, field: spec.backend.redis.waitReplicas, message: must be between 0 and 5, by: schema}
- {name: replicas as text, base: redis, set: {spec.backend.redis.waitReplicas: "1"}, field: spec.backend.redis.waitReplicas, message: must be an integer, by: schema}
- {name: replicas with a fraction, base: redis, set: {spec.backend.redis.waitReplicas: 1.5}, field: spec.backend.redis.waitReplicas, message: must be an integer, by: schema}
- {name: unknown eviction, base: redis, set: {spec.backend.redis.eviction: Maybe}, field: spec.backend.redis.eviction, message: "must be one of Refuse, Allow", by: schema}
- {name: sentinel without port, base: redis-sentinel, set: {spec.backend.redis.sentinel.nodes: ["sentinel"]}, field: "spec.backend.redis.sentinel.nodes[0]", message: "must be host:port", by: rule}
- {name: sentinel at the metadata service, base: redis-sentinel, set: {spec.backend.redis.sentinel.nodes: ["ok:1", "169.254.169.254:80"]}, field: "spec.backend.redis.sentinel.nodes[1]", message: or a metadata service, by: rule}
- {name: sentinel with a password, base: redis-sentinel, set: {spec.backend.redis.sentinel.nodes: ["redis://:p@s:26379"]}, field: "spec.backend.redis.sentinel.nodes[0]", message: must not contain a password, by: rule}
- {name: sentinel twice, base: redis-sentinel, set: {spec.backend.redis.sentinel.nodes: ["s:1", "s:1"]}, field: "spec.backend.redis.sentinel.nodes[1]", message: is a duplicate, by: schema}
- {name: no sentinels, base: redis-sentinel, set: {spec.backend.redis.sentinel.nodes: []}, field: spec.backend.redis.sentinel.nodes, message: must have at least 1 items, by: schema}
- {name: sentinel without primary, base: redis-sentinel, set: {spec.backend.redis.sentinel.masterName: null}, field: spec.backend.redis.sentinel.masterName, message: is required, by: schema}
- {name: primary with spaces, base: redis-sentinel, set: {spec.backend.redis.sentinel.masterName: "my master"}, field: spec.backend.redis.sentinel.masterName, message: must match, by: schema}
- {name: sentinel database, base: redis-sentinel, set: {spec.backend.redis.sentinel.database: 100000}, field: spec.backend.redis.sentinel.database, message: must be between 0 and 99999, by: schema}
- {name: cluster without port, base: redis-cluster, set: {spec.backend.redis.cluster.nodes: ["c"]}, field: "spec.backend.redis.cluster.nodes[0]", message: "must be host:port", by: rule}
- {name: cluster with a password, base: redis-cluster, set: {spec.backend.redis.cluster.nodes: ["redis://u:p@c:6379"]}, field: "spec.backend.redis.cluster.nodes[0]", message: must not contain a password, by: rule}
- {name: cluster at a link-local address, base: redis-cluster, set: {spec.backend.redis.cluster.nodes: ["[fe80::2]:6379"]}, field: "spec.backend.redis.cluster.nodes[0]", message: link-local, by: rule}
- {name: too many cluster nodes, base: redis-cluster, set: {spec.backend.redis.cluster.nodes: ["a:1", "a:2", "a:3", "a:4", "a:5", "a:6", "a:7", "a:8", "a:9", "a:10", "a:11", "a:12", "a:13", "a:14", "a:15", "a:16"]}, field: spec.backend.redis.cluster.nodes, message: must have at most 15 items, by: schema}

# --- TLS for some servers only ---
- {name: plain and TLS members, base: etcd, set: {spec.backend.etcd.endpoints: ["https://a", "http://b"]}, field: spec.backend.etcd.endpoints, message: must all be https://, by: rule}
- {name: plain and TLS nodes, base: redlock, set: {spec.backend.redlock.nodes: [{url: "rediss://a:1"}, {url: "redis://b:1"}, {url: "rediss://c:1"}]}, field: spec.backend.redlock.nodes, message: must all be rediss://, by: rule}

# --- redlock ---
- {name: even nodes, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1"}, {url: "redis://b:1"}, {url: "redis://c:1"}, {url: "redis://d:1"}]}, field: spec.backend.redlock.nodes, message: must have an odd number of nodes, by: rule}
- {name: one node, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1"}]}, field: spec.backend.redlock.nodes, message: must have at least 3 items, by: schema}
- {name: no node list, base: redlock, set: {spec.backend.redlock.nodes: null}, field: spec.backend.redlock.nodes, message: is required, by: schema}
- {name: seventeen nodes, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1"}, {url: "redis://a:2"}, {url: "redis://a:3"}, {url: "redis://a:4"}, {url: "redis://a:5"}, {url: "redis://a:6"}, {url: "redis://a:7"}, {url: "redis://a:8"}, {url: "redis://a:9"}, {url: "redis://a:10"}, {url: "redis://a:11"}, {url: "redis://a:12"}, {url: "redis://a:13"}, {url: "redis://a:14"}, {url: "redis://a:15"}, {url: "redis://a:16"}, {url: "redis://a:17"}]}, field: spec.backend.redlock.nodes, message: must have at most 15 items, by: schema}
- {name: a node twice, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1"}, {url: "redis://b:1"}, {url: "redis://a:1"}]}, field: "spec.backend.redlock.nodes[2].url", message: must be different servers, by: rule}
- {name: a node twice by database, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1/0"}, {url: "redis://b:1"}, {url: "redis://a:1/1"}]}, field: "spec.backend.redlock.nodes[2].url", message: must be different servers, by: rule}
- {name: a node twice by case, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1"}, {url: "redis://b:1"}, {url: "rediss://A:1"}]}, field: "spec.backend.redlock.nodes[2].url", message: must be different servers, by: rule}
- {name: a node twice by a final dot, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a.example:1"}, {url: "redis://b:1"}, {url: "redis://a.example.:1"}]}, field: "spec.backend.redlock.nodes[2].url", message: must be different servers, by: rule}
- {name: a node without port, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a"}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: including the port, by: rule}
- {name: a node with user, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://u@a:1"}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: not in the URL, by: rule}
- {name: a node that is no URL, base: redlock, set: {spec.backend.redlock.nodes: [{url: "a:1"}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: "must be redis://host:port", by: rule}
- {name: a node that is two slashes, base: redlock, set: {spec.backend.redlock.nodes: [{url: "//"}, {url: "//"}, {url: "x//"}]}, field: "spec.backend.redlock.nodes[0].url", message: "must be redis://host:port", by: rule}
- {name: a node with password, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://:p@a:1"}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: must not contain a password, by: rule}
- {name: a node at the metadata service, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://169.254.169.254:1"}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: or a metadata service, by: rule}
- {name: a node without url, base: redlock, set: {spec.backend.redlock.nodes: [{}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].url", message: is required, by: schema}
- {name: a field in a node, base: redlock, set: {spec.backend.redlock.nodes: [{url: "redis://a:1", weight: 2}, {url: "redis://b:1"}, {url: "redis://c:1"}]}, field: "spec.backend.redlock.nodes[0].weight", message: is not a known field, by: strict}
- {name: tls on plain nodes, base: redlock, set: {spec.backend.redlock.tls: {}}, field: spec.backend.redlock.tls, message: "requires rediss:// URLs", by: rule}
- {name: Fifo on redlock, base: redlock, set: {spec.acquire.order: Fifo}, field: spec.acquire.order, message: set acquire.order to Any, by: rule}
- {name: Fifo by default on redlock, base: redlock, set: {spec.acquire: null}, field: spec.acquire.order, message: set acquire.order to Any, by: rule}
- {name: no jitter on redlock, base: redlock, set: {spec.acquire.retry.jitter: None}, field: spec.acquire.retry.jitter, message: must be Full with redlock, by: rule}
- {name: node timeout above a fifth, base: redlock, set: {spec.backend.redlock.nodeTimeout: 2001ms}, field: spec.backend.redlock.nodeTimeout, message: at most a fifth of lease.ttl, by: rule}
- {name: node timeout for a short ttl, base: redlock, set: {spec.lease.ttl: 1s, spec.backend.redlock.nodeTimeout: 250ms}, field: spec.backend.redlock.nodeTimeout, message: at most a fifth of lease.ttl, by: rule}
- {name: node timeout of nothing, base: redlock, set: {spec.backend.redlock.nodeTimeout: 0s}, field: spec.backend.redlock.nodeTimeout, message: must be between 1ms and 10s, by: rule}

# --- postgres ---
- {name: no database, base: postgres, set: {spec.backend.postgres.url: "postgres://db:5432"}, field: spec.backend.postgres.url, message: "must be postgres://host:port/database", by: rule}
- {name: postgres with parameters, base: postgres, set: {spec.backend.postgres.url: "postgres://db/app?options=x"}, field: spec.backend.postgres.url, message: the only supported option, by: rule}
- {name: an sslmode that falls back to plain text, base: postgres, set: {spec.backend.postgres.url: "postgres://db/app?sslmode=prefer"}, field: spec.backend.postgres.url, message: "?sslmode=require", by: rule}
- {name: tls that the URL disables, base: postgres, set: {spec.backend.postgres.url: "postgres://db/app?sslmode=disable", spec.backend.postgres.tls: {}}, field: spec.backend.postgres.tls, message: contradicts sslmode=disable, by: rule}
- {name: mysql, base: postgres, set: {spec.backend.postgres.url: "mysql://db/app"}, field: spec.backend.postgres.url, message: "must be postgres://host:port/database", by: rule}
- {name: postgres with password, base: postgres, set: {spec.backend.postgres.url: "postgres://app:hunter2@db/app"}, field: spec.backend.postgres.url, message: must not contain a password, by: rule}
- {name: postgres at a link-local address, base: postgres, set: {spec.backend.postgres.url: "postgresql://169.254.1.1/app"}, field: spec.backend.postgres.url, message: link-local, by: rule}
- {name: one of several servers at a link-local address, base: postgres, set: {spec.backend.postgres.url: "postgres://db:5432,169.254.1.1:5432/app"}, field: spec.backend.postgres.url, message: link-local, by: rule}
- {name: an empty place in a list of servers, base: postgres, set: {spec.backend.postgres.url: "postgres://a:5432,,b:5432/app"}, field: spec.backend.postgres.url, message: "host:port,host:port", by: rule}
- {name: nine servers, base: postgres, set: {spec.backend.postgres.url: "postgres://a,b,c,d,e,f,g,h,i/app"}, field: spec.backend.postgres.url, message: up to 8 servers, by: rule}
- {name: several servers with parameters, base: postgres, set: {spec.backend.postgres.url: "postgres://a,b/app?target_session_attrs=any"}, field: spec.backend.postgres.url, message: the only supported option, by: rule}
- {name: a socket that is no path, base: postgres, set: {spec.backend.postgres.url: "postgres:///app?host=db"}, field: spec.backend.postgres.url, message: "host=/directory", by: rule}
- {name: a socket and a server, base: postgres, set: {spec.backend.postgres.url: "postgres://db/app?host=/run/postgresql"}, field: spec.backend.postgres.url, message: "host=/directory", by: rule}
- {name: tls at the socket of Postgres, base: postgres, set: {spec.backend.postgres.url: "postgres:///app?host=/run/postgresql", spec.backend.postgres.tls: {}}, field: spec.backend.postgres.tls, message: must not be set for a Unix socket, by: rule}
- {name: no url, base: postgres, set: {spec.backend.postgres.url: null}, field: spec.backend.postgres.url, message: is required, by: schema}
- {name: unknown mode, base: postgres, set: {spec.backend.postgres.mode: Table}, field: spec.backend.postgres.mode, message: "must be one of Advisory, Row", by: schema}
- {name: schema of the server, base: postgres, set: {spec.backend.postgres.schema: pg_catalog}, field: spec.backend.postgres.schema, message: must not start with pg_, by: rule}
- {name: schema with SQL, base: postgres, set: {spec.backend.postgres.schema: "pawl; drop table x"}, field: spec.backend.postgres.schema, message: must match, by: schema}

# --- etcd ---
- {name: etcd with redis, base: etcd, set: {spec.backend.etcd.endpoints: ["redis://etcd:2379"]}, field: "spec.backend.etcd.endpoints[0]", message: "must be http://host:port", by: rule}
- {name: etcd with a path, base: etcd, set: {spec.backend.etcd.endpoints: ["http://etcd:2379/v3"]}, field: "spec.backend.etcd.endpoints[0]", message: "must be http://host:port", by: rule}
- {name: etcd with password, base: etcd, set: {spec.backend.etcd.endpoints: ["http://root:p@etcd:2379"]}, field: "spec.backend.etcd.endpoints[0]", message: must not contain a password, by: rule}
- {name: etcd at the metadata service, base: etcd, set: {spec.backend.etcd.endpoints: ["http://etcd:2379", "http://169.254.169.254"]}, field: "spec.backend.etcd.endpoints[1]", message: or a metadata service, by: rule}
- {name: etcd without endpoints, base: etcd, set: {spec.backend.etcd.endpoints: []}, field: spec.backend.etcd.endpoints, message: must have at least 1 items, by: schema}
- {name: tls on http, base: etcd, set: {spec.backend.etcd.tls: {}}, field: spec.backend.etcd.tls, message: "requires https:// endpoints", by: rule}
- {name: short ttl on etcd, base: etcd, set: {spec.lease.ttl: 500ms}, field: spec.lease.ttl, message: must be at least 1s with etcd, by: rule}

# --- zookeeper ---
- {name: zookeeper without port, base: zookeeper, set: {spec.backend.zookeeper.servers: ["zk"]}, field: "spec.backend.zookeeper.servers[0]", message: "must be host:port", by: rule}
- {name: zookeeper with password, base: zookeeper, set: {spec.backend.zookeeper.servers: ["zk://u:p@zk:2181"]}, field: "spec.backend.zookeeper.servers[0]", message: must not contain a password, by: rule}
- {name: zookeeper at a link-local address, base: zookeeper, set: {spec.backend.zookeeper.servers: ["169.254.0.1:2181"]}, field: "spec.backend.zookeeper.servers[0]", message: link-local, by: rule}
- {name: chroot without slash, base: zookeeper, set: {spec.backend.zookeeper.chroot: pawl}, field: spec.backend.zookeeper.chroot, message: must match, by: schema}
- {name: chroot with a slash at its end, base: zookeeper, set: {spec.backend.zookeeper.chroot: /pawl/}, field: spec.backend.zookeeper.chroot, message: must match, by: schema}
- {name: chroot with dots, base: zookeeper, set: {spec.backend.zookeeper.chroot: /a/../b}, field: spec.backend.zookeeper.chroot, message: must not contain a . or .. segment, by: rule}
- {name: chroot of the server, base: zookeeper, set: {spec.backend.zookeeper.chroot: /zookeeper/pawl}, field: spec.backend.zookeeper.chroot, message: which is reserved by ZooKeeper, by: rule}
- {name: short ttl on zookeeper, base: zookeeper, set: {spec.lease.ttl: 500ms}, field: spec.lease.ttl, message: must be at least 1s with zookeeper, by: rule}

# --- bucket ---
- {name: azure without an account, base: bucket, set: {spec.backend.bucket.url: "az://locks"}, field: spec.backend.bucket.endpoint, message: "is required with az://", by: rule}
- {name: unknown encryption, base: bucket, set: {spec.backend.bucket.serverSideEncryption: kms}, field: spec.backend.bucket.serverSideEncryption, message: must be one of, by: schema}
- {name: encryption outside S3, base: bucket, set: {spec.backend.bucket.url: "gs://locks", spec.backend.bucket.serverSideEncryption: AES256}, field: spec.backend.bucket.serverSideEncryption, message: "requires an s3:// URL", by: rule}
- {name: checksum outside S3, base: bucket, set: {spec.backend.bucket.url: "gs://locks", spec.backend.bucket.checksum: SHA256}, field: spec.backend.bucket.checksum, message: "requires an s3:// URL", by: rule}
- {name: a KMS key alone, base: bucket, set: {spec.backend.bucket.kmsKeyId: alias/locks}, field: spec.backend.bucket.kmsKeyId, message: requires serverSideEncryption, by: rule}
- {name: a KMS key without KMS, base: bucket, set: {spec.backend.bucket.serverSideEncryption: AES256, spec.backend.bucket.kmsKeyId: alias/locks}, field: spec.backend.bucket.kmsKeyId, message: requires serverSideEncryption, by: rule}
- {name: bucket by https, base: bucket, set: {spec.backend.bucket.url: "https://locks/pawl"}, field: spec.backend.bucket.url, message: "must be s3://bucket/prefix", by: rule}
- {name: endpoint without a scheme, base: bucket, set: {spec.backend.bucket.endpoint: "minio:9000"}, field: spec.backend.bucket.endpoint, message: "must be http://host:port", by: rule}
- {name: endpoint with password, base: bucket, set: {spec.backend.bucket.endpoint: "http://u:p@minio"}, field: spec.backend.bucket.endpoint, message: "must not contain a password", by: rule}
- {name: endpoint at the metadata service, base: bucket, set: {spec.backend.bucket.endpoint: "http://169.254.169.254"}, field: spec.backend.bucket.endpoint, message: "or a metadata service", by: rule}
- {name: tls to a plain endpoint, base: bucket, set: {spec.backend.bucket.endpoint: "http://minio", spec.backend.bucket.tls: {}}, field: spec.backend.bucket.tls, message: "requires an https:// endpoint", by: rule}
- {name: short ttl on a bucket, base: bucket, set: {spec.lease.ttl: 4s}, field: spec.lease.ttl, message: "must be at least 5s with bucket", by: rule}

# --- kubernetes ---
- {name: short ttl on kubernetes, base: kubernetes, set: {spec.lease.ttl: 4s}, field: spec.lease.ttl, message: must be at least 5s with kubernetes, by: rule}

# --- lease ---
- {name: ttl below the least, base: memory, set: {spec.lease.ttl: 99ms}, field: spec.lease.ttl, message: must be between 100ms and 1h, by: rule}
- {name: ttl of nothing, base: memory, set: {spec.lease.ttl: 0s}, field: spec.lease.ttl, message: must be between 100ms and 1h, by: rule}
- {name: ttl above the most, base: memory, set: {spec.lease.ttl: 61m, spec.lease.maxTtl: 61m, spec.lease.maxHold: 2h}, field: spec.lease.ttl, message: must be between 100ms and 1h, by: rule}
- {name: ttl above maxTtl, base: memory, set: {spec.lease.ttl: 61s}, field: spec.lease.ttl, message: must not be longer than lease.maxTtl, by: rule}
- {name: maxTtl with too many digits, base: memory, set: {spec.lease.maxTtl: 3600001ms}, field: spec.lease.maxTtl, message: at most 5 digits, by: schema}
- {name: maxTtl above the most, base: memory, set: {spec.lease.maxTtl: 1h1ms}, field: spec.lease.maxTtl, message: must be between 100ms and 1h, by: rule}
- {name: maxHold below the ttl, base: memory, set: {spec.lease.maxHold: 9s}, field: spec.lease.maxHold, message: must not be shorter than lease.ttl, by: rule}
- {name: minHold above maxTtl, base: memory, set: {spec.lease.minHold: 6m}, field: spec.lease.minHold, message: must not be longer than lease.maxTtl, by: rule}
- {name: maxHold above a day, base: memory, set: {spec.lease.maxHold: 25h}, field: spec.lease.maxHold, message: must be between 100ms and 24h, by: rule}
- {name: long lockDelay, base: memory, set: {spec.lease.lockDelay: 11m}, field: spec.lease.lockDelay, message: must be between 0s and 10m, by: rule}
- {name: long retain, base: memory, set: {spec.lease.retain: 61s}, field: spec.lease.retain, message: must be between 0s and 1m, by: rule}
- {name: idle of nothing, base: memory, set: {spec.lease.idle: 0s}, field: spec.lease.idle, message: must be between 1s and 24h, by: rule}
- {name: idle above maxHold, base: memory, set: {spec.lease.maxHold: 10m, spec.lease.idle: 11m}, field: spec.lease.idle, message: must not be longer than lease.maxHold, by: rule}
- {name: ttl as a number, base: memory, set: {spec.lease.ttl: 10}, field: spec.lease.ttl, message: must be a duration such as 250ms, by: schema}
- {name: ttl without unit, base: memory, set: {spec.lease.ttl: "10"}, field: spec.lease.ttl, message: needs a unit, by: schema}
- {name: ttl in days, base: memory, set: {spec.lease.ttl: 1d}, field: spec.lease.ttl, message: unknown duration unit, by: schema}
- {name: ttl with a fraction, base: memory, set: {spec.lease.ttl: 1.5s}, field: spec.lease.ttl, message: must use whole numbers, by: schema}
- {name: negative ttl, base: memory, set: {spec.lease.ttl: -10s}, field: spec.lease.ttl, message: no sign, by: schema}
- {name: endless ttl, base: memory, set: {spec.lease.ttl: "99999h99999h99999h99999h99999h"}, field: spec.lease.ttl, message: must have at most 28 characters, by: schema}
- {name: unknown renew, base: memory, set: {spec.lease.renew: Never}, field: spec.lease.renew, message: "must be one of Auto, Manual", by: schema}
- {name: misspelt field, base: memory, set: {spec.lease.maxTTL: 5m}, field: spec.lease.maxTTL, message: is not a known field, by: strict}
- {name: lease that is a list, base: memory, set: {spec.lease: []}, field: spec.lease, message: must be an object, by: schema}

# --- acquire ---
- {name: wait above maxWait, base: memory, set: {spec.acquire.wait: 61s}, field: spec.acquire.wait, message: must not be longer than acquire.maxWait, by: rule}
- {name: long maxWait, base: memory, set: {spec.acquire.maxWait: 61m}, field: spec.acquire.maxWait, message: must be between 0s and 1h, by: rule}
- {name: long wait, base: memory, set: {spec.acquire.wait: 2h, spec.acquire.maxWait: 1h}, field: spec.acquire.wait, message: must be between 0s and 1h, by: rule}
- {name: unknown order, base: memory, set: {spec.acquire.order: Lifo}, field: spec.acquire.order, message: "must be one of Fifo, Any", by: schema}
- {name: initial above max, base: memory, set: {spec.acquire.retry.initial: 3s}, field: spec.acquire.retry.initial, message: must not be longer than retry.max, by: rule}
- {name: initial of nothing, base: memory, set: {spec.acquire.retry.initial: 0s}, field: spec.acquire.retry.initial, message: must be between 1ms and 1m, by: rule}
- {name: long max, base: memory, set: {spec.acquire.retry.max: 61s}, field: spec.acquire.retry.max, message: must be between 1ms and 1m, by: rule}
- {name: factor of nothing, base: memory, set: {spec.acquire.retry.factor: 0}, field: spec.acquire.retry.factor, message: must be between 1 and 10, by: schema}
- {name: factor above the most, base: memory, set: {spec.acquire.retry.factor: 11}, field: spec.acquire.retry.factor, message: must be between 1 and 10, by: schema}
- {name: unknown jitter, base: memory, set: {spec.acquire.retry.jitter: Half}, field: spec.acquire.retry.jitter, message: "must be one of Full, None", by: schema}

# --- keys ---
- {name: pattern that cannot compile, base: memory, set: {spec.keys.allow: ["account/"]}, field: "spec.keys.allow[0]", message: must be valid key patterns, by: rule}
- {name: stars in the middle, base: memory, set: {spec.keys.allow: ["**/x"]}, field: "spec.keys.allow[0]", message: must be valid key patterns, by: rule}
- {name: stars beside letters, base: memory, set: {spec.keys.allow: ["a", "a**"]}, field: "spec.keys.allow[1]", message: must be valid key patterns, by: rule}
- {name: slash at the start, base: memory, set: {spec.keys.allow: ["/a"]}, field: "spec.keys.allow[0]", message: must be valid key patterns, by: rule}
- {name: control character, base: memory, set: {spec.keys.allow: ["a\tb"]}, field: "spec.keys.allow[0]", message: must be valid key patterns, by: rule}
- {name: dot segment, base: memory, set: {spec.keys.allow: ["a/../b"]}, field: "spec.keys.allow[0]", message: must not contain a . or .. segment, by: rule}
- {name: logged pattern that cannot compile, base: memory, set: {spec.keys.log: ["a", "b/"]}, field: "spec.keys.log[1]", message: must be valid key patterns, by: rule}
- {name: logged dot segment, base: memory, set: {spec.keys.log: ["a/../b"]}, field: "spec.keys.log[0]", message: must not contain a . or .. segment, by: rule}
- {name: no logged pattern, base: memory, set: {spec.keys.log: []}, field: spec.keys.log, message: must have at least 1 items, by: schema}
- {name: empty pattern, base: memory, set: {spec.keys.allow: [""]}, field: "spec.keys.allow[0]", message: must have at least 1 characters, by: schema}
- {name: no pattern, base: memory, set: {spec.keys.allow: []}, field: spec.keys.allow, message: must have at least 1 items, by: schema}
- {name: pattern twice, base: memory, set: {spec.keys.allow: ["a", "b", "a"]}, field: "spec.keys.allow[2]", message: is a duplicate, by: schema}
- {name: patterns that are no list, base: memory, set: {spec.keys.allow: "account/*"}, field: spec.keys.allow, message: must be a list, by: schema}
- {name: null in a list, base: memory, set: {spec.keys.allow: [~]}, field: "spec.keys.allow[0]", message: must be a string, by: schema}
- {name: prefix with braces, base: memory, set: {spec.keys.prefix: "{x}"}, field: spec.keys.prefix, message: must match, by: schema}
- {name: prefix that is too long, base: memory, set: {spec.keys.prefix: "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}, field: spec.keys.prefix, message: must have at most 63 characters, by: schema}
- {name: no keys held, base: memory, set: {spec.keys.maxHeld: 0}, field: spec.keys.maxHeld, message: must be between 1 and 100000, by: schema}
- {name: endless waiters, base: memory, set: {spec.keys.maxWaiters: 100001}, field: spec.keys.maxWaiters, message: must be between 1 and 100000, by: schema}
- {name: huge number, base: memory, set: {spec.keys.maxWaiters: 9223372036854775807}, field: spec.keys.maxWaiters, message: must be between 1 and 100000, by: schema}

# --- sidecar ---
- {name: unknown auth, base: memory, set: {spec.sidecar.auth: Basic}, field: spec.sidecar.auth, message: "must be one of None, Token", by: schema}
- {name: unknown resource, base: memory, set: {spec.sidecar.resources: {limits: {gpu: 1}}}, field: spec.sidecar.resources.limits.gpu, message: is not a known field, by: strict}
- {name: amount that is no quantity, base: memory, set: {spec.sidecar.resources: {limits: {memory: lots}}}, field: spec.sidecar.resources.limits.memory, message: must match, by: schema}
- {name: negative amount, base: memory, set: {spec.sidecar.resources: {limits: {cpu: -1}}}, field: spec.sidecar.resources.limits.cpu, message: must be between 0 and 999999999999, by: schema}
- {name: huge amount, base: memory, set: {spec.sidecar.resources: {limits: {memory: 1000000000000}}}, field: spec.sidecar.resources.limits.memory, message: must be between 0 and 999999999999, by: schema}
- {name: amount with a fraction as number, base: memory, set: {spec.sidecar.resources: {limits: {cpu: 0.5}}}, field: spec.sidecar.resources.limits.cpu, message: must be an integer or a string, by: schema}
- {name: more cpu asked than allowed, base: memory, set: {spec.sidecar.resources: {requests: {cpu: 1}, limits: {cpu: 999m}}}, field: spec.sidecar.resources.requests.cpu, message: must not exceed limits.cpu, by: rule}
- {name: more storage asked than allowed, base: memory, set: {spec.sidecar.resources: {requests: {ephemeral-storage: 2Gi}, limits: {ephemeral-storage: 1Gi}}}, field: spec.sidecar.resources.requests, message: ephemeral-storage must not exceed limits.ephemeral-storage, by: rule}
- {name: more memory asked than allowed, base: memory, set: {spec.sidecar.resources: {requests: {memory: 1.5Gi}, limits: {memory: 1535Mi}}}, field: spec.sidecar.resources.requests.memory, message: must not exceed limits.memory, by: rule}

# --- spec and metadata ---
- {name: no spec, base: memory, set: {spec: null}, field: spec, message: is required, by: schema}
- {name: spec that is a text, base: memory, set: {spec: x}, field: spec, message: must be an object, by: schema}
- {name: unknown part of the spec, base: memory, set: {spec.leases: {}}, field: spec.leases, message: is not a known field, by: strict}
- {name: unknown part of the document, base: memory, set: {data: {}}, field: data, message: is not a known field, by: strict}
- {name: name with dots, base: memory, set: {metadata.name: a.b}, field: metadata.name, message: must be 1 to 63, by: rule}
- {name: long name, base: memory, set: {metadata.name: "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}, field: metadata.name, message: must be 1 to 63, by: rule}
- {name: no name, base: memory, set: {metadata.name: null}, field: metadata.name, message: is required, by: metadata}
- {name: name that is a number, base: memory, set: {metadata.name: 7}, field: metadata, message: "invalid type: integer", by: metadata}
- {name: no metadata, base: memory, set: {metadata: null}, field: metadata, message: is required, by: metadata}
- {name: misspelt labels, base: memory, set: {metadata.lables: {}}, field: metadata.lables, message: is not a known field, by: metadata}
- {name: namespace with dots, base: memory, set: {metadata.namespace: a.b}, field: metadata.namespace, message: must be 1 to 63, by: metadata}
- {name: other kind, base: memory, set: {kind: Lock}, field: kind, message: must be LockPolicy, by: metadata}
- {name: other version, base: memory, set: {apiVersion: pawl.dev/v1}, field: apiVersion, message: must be pawl.dev/v1alpha1, by: metadata}
- {name: no version, base: memory, set: {apiVersion: null}, field: apiVersion, message: is required, by: metadata}
