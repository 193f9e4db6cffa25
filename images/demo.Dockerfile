# The demo bank. The image contains only one static binary, which runs as an unprivileged user. The
# build context is cargo's output directory:
#   cargo build --release --target x86_64-unknown-linux-musl -p pawl-demo
#   buildah build --file images/demo.Dockerfile target/x86_64-unknown-linux-musl/release
# The image has no shell. The public root certificates are compiled into the binary.
FROM scratch
COPY pawl-demo /pawl-demo
EXPOSE 8080
USER 65532:65532
ENTRYPOINT ["/pawl-demo"]
