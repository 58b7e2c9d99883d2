"""nginx with the manual's recipe, in front of the nodes."""

import contextlib
import http.client
import re

from harness import HOST, ROOT, BenchError, Server, connect_tcp, free_ports, run

OUTCOMES = {200: "allowed", 429: "denied"}


def recipe(address, nodes, cores):
    """Returns the recipe for nodes that share so many cores. A request's `Host` names its policy."""
    page = (ROOT / "src/docs/guides/reverse-proxies.md").read_text()
    text = page.split("```nginx\n")[1].split("```")[0]
    # With a variable in the URL, nginx would demand a CA for this.
    check = (ROOT / "config/nginx/check.conf").read_text().replace("proxy_ssl_verify on;", "")
    share = cores / len(nodes)
    text = re.sub(r"max_conns=(\d+)", lambda found: f"max_conns={round(int(found[1]) * share)}", text)
    for old, new in {
        "server 127.0.0.1:7480": f"server {nodes[0]}",
        "# server 10.0.0.2:7480": f"server {nodes[1]}",
        "# server 10.0.0.3:7480": f"server {nodes[2]}",
        "listen 8080": f"listen {address} backlog=4096",
        "include ratelimit/check.conf;": check,
        "include ratelimit/": f"include {ROOT}/config/nginx/",
        "policy=api&key_from=client-address": "policy=$http_host&key_from=header:x-api-key",
        # This stands in for the application, and costs next to nothing.
        "proxy_pass http://127.0.0.1:8000": "empty_gif",
    }.items():
        if old not in text:
            raise BenchError(f"the recipe for nginx lacks `{old}`")
        text = text.replace(old, new)
    return text


class Nginx(Server):
    def __init__(self, nodes, cores):
        self.nodes = nodes
        self.cores = cores
        self.address = f"{HOST}:{free_ports(1)[0]}"

    def start(self):
        run(ROOT / "tools/internal/install-test-programs")
        kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        (self.directory / "nginx.conf").write_text(
            "daemon off; master_process off; pid pid; error_log stderr crit;\n"
            "events { worker_connections 19000; }\n"
            "http { access_log off; keepalive_requests 1000000000;\n"
            + "".join(f"{kind}_temp_path {kind};\n" for kind in kinds)
            + recipe(self.address, self.nodes, self.cores)
            + "}\n"
        )
        program = ROOT / "target/third-party/debian/usr/sbin/nginx"
        self.spawn(program, "-e", "stderr", "-p", self.directory, "-c", "nginx.conf")
        self.wait_until(lambda: connect_tcp(self.address, timeout=5).close() is None)


def request(address, policy, key, timeout):
    """Sends one request through the proxy, and returns its outcome."""
    connection = http.client.HTTPConnection(address, timeout=timeout)
    with contextlib.closing(connection):
        try:
            connection.request("GET", "/", headers={"Host": policy, "X-Api-Key": key})
            return OUTCOMES.get(connection.getresponse().status, "refused")
        except (OSError, http.client.HTTPException):
            return "timeout"
