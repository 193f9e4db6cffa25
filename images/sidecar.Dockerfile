# The sidecar: two static programs, run as nobody, and nothing else. The context is the folder that they were built into:
#   cargo build --release --target x86_64-unknown-linux-musl -p pawl-sidecar -p pawl-cli
#   buildah build --file images/sidecar.Dockerfile target/x86_64-unknown-linux-musl/release
# There is no shell. The program has the certificate authorities of the web in it.
FROM scratch
COPY pawl-sidecar /pawl-sidecar
# For pawl.dev/cli. It runs in the application's image, which may have another C library or none.
COPY pawl /pawl
# 4600: the API, on the loopback of its pod. 4601: metrics, health and status.
EXPOSE 4600 4601
USER 65532:65532
ENTRYPOINT ["/pawl-sidecar"]
