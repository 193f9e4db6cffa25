# Pawl's three images. `make images` builds all of them, and this builds one:
#
#   docker build --target sidecar --tag pawl-sidecar .
#
# The targets are sidecar, operator and demo. Each image has its programs, the C library that they
# were linked with, and no shell. The public root certificates are compiled into the programs.

# The image that compiles the programs. It must be a Debian with Rust and a C compiler.
ARG BUILD_IMAGE=docker.io/library/rust:1.100.1-bookworm
# The image that the programs are added to. Its /lib must not be a symbolic link.
ARG BASE_IMAGE=scratch
# With `prebuilt`, nothing is compiled, and the context is the output of scripts/image-files.
ARG FILES=compiled

FROM --platform=$BUILDPLATFORM $BUILD_IMAGE AS build
ARG TARGETARCH
ARG PROFILE=release
ARG IMAGES
WORKDIR /source
COPY . .
RUN --mount=type=cache,id=pawl-registry,target=/usr/local/cargo/registry \
    --mount=type=cache,id=pawl-target,target=/cache,sharing=locked \
    CARGO_TARGET_DIR=/cache ARCHITECTURE=$TARGETARCH scripts/image-files /files

FROM scratch AS compiled
COPY --from=build /files /

FROM scratch AS prebuilt
COPY . /

FROM $FILES AS files

FROM $BASE_IMAGE AS base
ARG VERSION
ARG REVISION
LABEL org.opencontainers.image.source=https://github.com/pawl-dev/pawl \
      org.opencontainers.image.licenses=Apache-2.0 \
      org.opencontainers.image.version=$VERSION \
      org.opencontainers.image.revision=$REVISION
# Each distribution's loader has another default for this.
ENV LD_LIBRARY_PATH=/lib
USER 65532:65532

FROM base AS operator
LABEL org.opencontainers.image.title=pawl-operator \
      org.opencontainers.image.description="Pawl's Kubernetes operator and admission webhook"
COPY --from=files /operator /
# 8443 is the webhook, and 4601 has metrics and health checks.
EXPOSE 8443 4601
ENTRYPOINT ["/pawl-operator"]

FROM base AS demo
LABEL org.opencontainers.image.title=pawl-demo \
      org.opencontainers.image.description="A bank that loses money without a lock"
COPY --from=files /demo /
EXPOSE 8080
ENTRYPOINT ["/pawl-demo"]

FROM base AS sidecar
LABEL org.opencontainers.image.title=pawl-sidecar \
      org.opencontainers.image.description="Distributed locks with one local HTTP call"
COPY --from=files /sidecar /
# 4600 is the lock API, and 4601 has metrics, health checks and the status.
EXPOSE 4600 4601
ENTRYPOINT ["/pawl-sidecar"]
