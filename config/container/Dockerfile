# An image with ratelimitd and ratelimitctl. Build it from the repository root:
#   docker build -f config/container/Dockerfile -t ratelimit .
#
# That build has no profile-guided optimisation. For production, use tools/build-image, which puts
# the programs of a release into the same image.
#
# By default it runs `ratelimitd start`, a durable single node. Checks need the token that it writes
# to data/client.token:
#   docker run -v ratelimit:/var/lib/ratelimit -p 7480:7480 ratelimit
#
# To accept checks without a token, say so, and publish the port only on this machine:
#   docker run -v ratelimit:/var/lib/ratelimit -p 127.0.0.1:7480:7480 \
#       -e RATELIMITD_HTTP_ALLOW_ANONYMOUS=true ratelimit start --http :7480
#
# Arguments after the image name go to `ratelimitd`. The nodes of a cluster run `serve`, as in
# config/compose.yaml.

FROM rust:1.100.1-bookworm AS toolchain
WORKDIR /src
ENV RATELIMIT_COMPILE_ROCKSDB=1
RUN apt-get update && apt-get install -y --no-install-recommends jq patchelf

# The workspace with a stub in place of each crate. A change to the sources leaves it the same, so
# the layer that compiles RocksDB and the other dependencies comes from the cache.
FROM toolchain AS skeleton
COPY . .
RUN mkdir skeleton \
 && stubs=$(find src tests -name lib.rs; ls src/bin/*.rs benches/*.rs) \
 && cp --parents Cargo.toml Cargo.lock src/*/Cargo.toml tests/*/Cargo.toml .cargo/*.toml \
        tools/setup tools/internal/cc tools/internal/cxx $stubs skeleton \
 && for stub in $stubs; do echo '#![allow(missing_docs)] pub fn main() {}' >"skeleton/$stub"; done

FROM toolchain AS build
COPY --from=skeleton /src/skeleton .
# `dev` compiles faster, but the programs are too slow for production. Neither has the test hooks.
ARG PROFILE=dist
RUN tools/setup \
 && cargo build --locked --profile "$PROFILE" --bin ratelimitd --bin ratelimitctl
COPY . .
# COPY keeps modification times, so without `touch` Cargo would take the stubs to be up to date.
# The tarball has the stripped programs, and the licences of everything that is compiled into them.
RUN find src -name '*.rs' -exec touch {} + \
 && cargo build --locked --profile "$PROFILE" --bin ratelimitd --bin ratelimitctl \
 && tools/release --binaries "$(dirname target/*/ratelimitd)" tarball \
 && mkdir /release \
 && tar -xzf target/packages/ratelimit-*.tar.gz -C /release --strip-components=1

# tools/build-image builds this stage alone, with an unpacked tarball as /release.
FROM debian:bookworm-20260918-slim
RUN useradd --uid 10001 --user-group --home-dir /var/lib/ratelimit --shell /usr/sbin/nologin ratelimit \
 && install -d -o ratelimit -g ratelimit -m 0700 /var/lib/ratelimit \
 && install -d /etc/ratelimit
COPY --from=build /release/ /usr/local/
USER 10001:10001
# Fails the build if the programs need a newer glibc, or another processor.
RUN ratelimitd --version && ratelimitctl --version
WORKDIR /var/lib/ratelimit
VOLUME /var/lib/ratelimit
EXPOSE 7480/tcp 7400/udp
# For `docker exec CONTAINER ratelimitctl`.
ENV RATELIMIT_CERTS=/var/lib/ratelimit/data/certs
# A node of a cluster hands off its slots before it exits. Allow 60 s for that: docker stop -t 60.
STOPSIGNAL SIGTERM
ENTRYPOINT ["ratelimitd"]
# A published port does not reach the container's loopback address.
CMD ["start", "--http", "0.0.0.0:7480", "--require-token"]
