# A container image with the tarball from packaging/build:
#   packaging/build
#   docker build -t corelane -f packaging/Dockerfile target/packages
FROM debian:12-slim
ARG TARGETARCH=amd64
ADD corelane-*-linux-${TARGETARCH}.tar.gz /opt/
# nft is for `corelane intercept`, which Kubernetes runs before an injected sidecar. ACME, token issuers,
# webhooks and TLS backends need the public CAs.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates nftables \
    && rm -rf /var/lib/apt/lists/*
RUN mv /opt/corelane-* /opt/corelane \
    && ln -s /opt/corelane/corelane /opt/corelane/corelane-bench /usr/bin/ \
    && install -d -o nobody -g nogroup -m 750 /data
USER nobody
WORKDIR /data
VOLUME /data
EXPOSE 6379 8080
# `docker stop` kills the container after 10 s. `--http` and `--drain-timeout` after the name of the image
# override the values here.
ENTRYPOINT ["corelane", "serve", "--data-dir", "/data", "--http", "0.0.0.0:8080", "--drain-timeout", "8"]
