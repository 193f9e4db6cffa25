# The operator. The image contains only one static binary, which runs as an unprivileged user. The
# build context is cargo's output directory:
#   cargo build --release --target x86_64-unknown-linux-musl -p pawl-operator
#   buildah build --file images/operator.Dockerfile target/x86_64-unknown-linux-musl/release
# The image has no shell. The public root certificates are compiled into the binary.
FROM scratch
COPY pawl-operator /pawl-operator
# 8443: the webhook. 4601: metrics and health.
EXPOSE 8443 4601
USER 65532:65532
ENTRYPOINT ["/pawl-operator"]
