# The sidecar. The image contains only two static binaries, which run as an unprivileged user. The
# build context is cargo's output directory:
#   cargo build --release --target x86_64-unknown-linux-musl -p pawl-sidecar -p pawl-cli
#   buildah build --file images/sidecar.Dockerfile target/x86_64-unknown-linux-musl/release
# The image has no shell. The public root certificates are compiled into the sidecar.
FROM scratch
COPY pawl-sidecar /pawl-sidecar
# The CLI, for the annotation pawl.dev/cli. It must be static, because it runs in the application's
# image, which may have a different C library or none.
COPY pawl /pawl
# 4600: the API, on the pod's loopback interface. 4601: metrics, health and status.
EXPOSE 4600 4601
USER 65532:65532
ENTRYPOINT ["/pawl-sidecar"]
