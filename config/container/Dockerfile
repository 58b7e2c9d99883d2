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

FROM rust:1.95.0-bookworm AS build
WORKDIR /src
RUN apt-get update && apt-get install -y --no-install-recommends jq patchelf
COPY . .
# The tarball has the stripped programs, and the licences of everything that is compiled into them.
RUN RATELIMIT_COMPILE_ROCKSDB=1 tools/release tarball \
 && mkdir /release \
 && tar -xzf target/packages/ratelimit-*.tar.gz -C /release --strip-components=1

FROM debian:bookworm-20260918-slim
RUN useradd --system --uid 10001 --home-dir /var/lib/ratelimit --shell /usr/sbin/nologin ratelimit \
 && install -d -o ratelimit -g ratelimit -m 0700 /var/lib/ratelimit \
 && install -d /etc/ratelimit
COPY --from=build /release/bin/ /usr/local/bin/
COPY config/limits.toml /etc/ratelimit/limits.toml
COPY --from=build /release/share/doc/ratelimit/ /usr/local/share/doc/ratelimit/
USER 10001:10001
WORKDIR /var/lib/ratelimit
VOLUME /var/lib/ratelimit
EXPOSE 7400/udp
# The node hands off its slots before it exits. Allow 60 s for that: docker stop -t 60.
STOPSIGNAL SIGTERM
ENTRYPOINT ["ratelimitd", "serve", "--data-dir", "/var/lib/ratelimit/data", "--certs", "/var/lib/ratelimit/certs", "--policies", "/etc/ratelimit/limits.toml"]
