# The image, and with `--target packages` the .deb and the tarball. docs/guides/install.md has the commands.
#
# Each step is a script of this repository; `./dev soak` builds both targets with buildah.

FROM swift:6.3-bookworm AS build
WORKDIR /source
COPY . .
# One step compiles for both targets. A second `./dev` on a stored layer would compile everything again.
RUN ./dev package
RUN deploy/build-image-root /image

FROM scratch AS packages
COPY --from=build /source/.build/packages/ /

# The same Debian as the build stage, so that the shared libraries are the ones it was linked with.
FROM debian:bookworm-slim
# libcurl sends hooks and fetches the keys of --token-keys, and libpq connects to DATABASE_URL.
RUN apt-get update && apt-get install -y --no-install-recommends \
        libssl3 libnghttp2-14 zlib1g libzstd1 libcurl4 libpq5 ca-certificates \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /image/ /
ENV NEEDLETAIL_LISTEN=0.0.0.0:6660
ENV NEEDLETAIL_DIR=/data
USER 10001:10001
VOLUME /data
# Clients, and the NATS servers of other nodes in a cluster.
EXPOSE 6660/tcp 6660/udp 16660/tcp
HEALTHCHECK --interval=10s --timeout=5s --start-period=5s CMD ["needletail-healthcheck"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["needletail"]
