# An image with ratelimitd and ratelimitctl. Build it from the repository root:
#   docker build -f config/container/Dockerfile -t ratelimit .
#
# Create a certificate authority. It gets its own volume, because its key can sign any certificate:
#   docker run --rm -v authority:/var/lib/ratelimit --entrypoint ratelimitctl ratelimit \
#       certs init --dir .
#
# Issue a node certificate for the host name that clients will use:
#   docker run --rm -v ratelimit:/var/lib/ratelimit -v authority:/authority:ro \
#       --entrypoint ratelimitctl ratelimit \
#       certs node limits --host limits.example.net --dir certs --ca /authority
#
# Start a single node. Arguments after the image name are passed to `ratelimitd serve`:
#   docker run -v ratelimit:/var/lib/ratelimit -p 7400:7400/udp ratelimit \
#       --create --listen 0.0.0.0:7400 --advertise limits.example.net:7400
#
# Pass --create only the first time, so that a missing volume is an error and not a fresh node.
# Nodes of a cluster get --join instead, and wait for `ratelimitctl cluster init`.

FROM rust:1-bookworm AS build
WORKDIR /src
# Building RocksDB needs libclang in addition to a C++ compiler.
RUN apt-get update \
 && apt-get install -y --no-install-recommends libclang1-14 libclang-common-14-dev \
 && rm -rf /var/lib/apt/lists/*
COPY . .
# The repository's compiler wrappers fall back to the plain compiler, since ccache is not installed.
RUN cargo build --profile dist --locked --bin ratelimitd --bin ratelimitctl

FROM debian:bookworm-slim
RUN useradd --system --uid 10001 --home-dir /var/lib/ratelimit --shell /usr/sbin/nologin ratelimit \
 && install -d -o ratelimit -g ratelimit -m 0700 /var/lib/ratelimit \
 && install -d /etc/ratelimit
COPY --from=build /src/target/dist/ratelimitd /src/target/dist/ratelimitctl /usr/local/bin/
COPY config/limits.toml /etc/ratelimit/limits.toml
COPY LICENSE /usr/local/share/doc/ratelimit/
USER 10001:10001
WORKDIR /var/lib/ratelimit
VOLUME /var/lib/ratelimit
EXPOSE 7400/udp
# The node hands off its slots before it exits. Allow 60 s for that: docker stop -t 60.
STOPSIGNAL SIGTERM
ENTRYPOINT ["ratelimitd", "serve", "--data-dir", "/var/lib/ratelimit/data", "--certs", "/var/lib/ratelimit/certs", "--policies", "/etc/ratelimit/limits.toml"]
