# The throwaway cluster of `tools/dev`, for macOS and Windows. From the repository root:
#
#   docker compose -f config/dev/compose.yaml up --build
#
# It follows the limits.toml beside this file. Of the commands that it prints, `curl` is for this
# machine, and the others are for a shell in the container:
#
#   docker exec -it ratelimit-dev bash
name: ratelimit-dev

services:
  dev:
    build: {context: ../.., dockerfile: config/container/Dockerfile, args: {PROFILE: dev}}
    # A tag of its own keeps this unoptimised build from replacing the image for production.
    image: ratelimit:dev
    pull_policy: never
    container_name: ratelimit-dev
    command: [dev, --nodes=3, "--http=0.0.0.0:7480", --policies=/config/dev/limits.toml]
    # Mounts the directory, because a mounted file goes stale when an editor replaces it.
    volumes: [".:/config/dev:ro"]
    ports: ["127.0.0.1:7480-7482:7480-7482"]

  # A node for your application's tests, which reset it. See src/docs/guides/testing.md.
  test:
    image: ratelimit:dev
    pull_policy: never
    container_name: ratelimit-test
    command: [dev, --for-tests, "--http=0.0.0.0:7490"]
    # Only this machine may connect, because a reset needs no token.
    ports: ["127.0.0.1:7490:7490"]
