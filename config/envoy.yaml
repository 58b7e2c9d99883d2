# Envoy in front of a service, with its rate limit filter backed by three ratelimitd nodes.
# The [[envoy]] section of limits.toml with the same domain maps descriptors to policies. To convert
# an envoyproxy/ratelimit configuration, run `ratelimitctl policy import envoy FILE > limits.toml`.
static_resources:
  listeners:
    - name: ingress
      address: { socket_address: { address: 0.0.0.0, port_value: 8080 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: ingress
                # Take the client address from the connection, because X-Forwarded-For can be forged.
                # Behind a load balancer, add `xff_num_trusted_hops: N`, or all clients share one address.
                # N is the number of addresses that it appends: 2 for Google's, and 1 for most others.
                use_remote_address: true
                # Normalize paths, or `//login`, `/%2Flogin` and `/%6cogin` would bypass the limit on
                # `/login`. Remove the third line if your path segments contain `%2F`.
                normalize_path: true
                merge_slashes: true
                path_with_escaped_slashes_action: UNESCAPE_AND_FORWARD
                # Many application servers would read `X_Api_Key` as `X-Api-Key`, which is counted.
                common_http_protocol_options: { headers_with_underscores_action: DROP_HEADER }
                http_filters:
                  # This comes first, so that it answers preflights uncounted, and adds its headers to a 429.
                  - name: envoy.filters.http.cors
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.cors.v3.Cors
                  # The local limit stops a few attackers without asking a node. Each address and API key
                  # may send 500 requests a second. Keep that above your highest limit. It needs Envoy 1.34.
                  - name: envoy.filters.http.local_ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit
                      stat_prefix: local_limit
                      status: { code: ServiceUnavailable }
                      filter_enabled: { default_value: { numerator: 100 } }
                      filter_enforced: { default_value: { numerator: 100 } }
                      # This header ends in the peer's address, and tells a load balancer's clients apart.
                      rate_limits:
                        - actions:
                            - request_headers: { header_name: x-forwarded-for, descriptor_key: address }
                            - request_headers: { header_name: x-api-key, descriptor_key: key, skip_if_absent: true }
                      descriptors:
                        - entries: [{ key: address }]
                          token_bucket: &rate { max_tokens: 500, tokens_per_fill: 500, fill_interval: 1s }
                        - entries: [{ key: address }, { key: key }]
                          token_bucket: *rate
                      max_dynamic_descriptors: 1000
                      # Envoy demands a bucket for all other requests, of which there are none.
                      token_bucket: *rate
                      always_consume_default_token_bucket: false
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: edge
                      # If no node answers in this time, refuse the request with a 503. To let it pass
                      # uncounted instead, use the value on each line that is marked `fail open`.
                      timeout: 1s
                      failure_mode_deny: true  # fail open: false
                      status_on_error: { code: ServiceUnavailable }
                      # Let Envoy add the x-ratelimit-* response headers, and leave `headers` in [[envoy]]
                      # at "none".
                      enable_x_ratelimit_headers: DRAFT_VERSION_03
                      # On Envoy 1.40 or later, uncomment this to add Retry-After to denials.
                      # enable_retry_after_header: true
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: { cluster_name: limiter }
                          # Try other nodes, but only if the first has not received the call. A refund that
                          # arrived twice would give back too many permits.
                          retry_policy:
                            retry_on: connect-failure
                            num_retries: 2
                            # Envoy also uses max_interval as the timeout of each try.
                            retry_back_off: { base_interval: 0.01s, max_interval: 10s }
                            # Envoy draws nodes at random until it finds one that it has not tried.
                            host_selection_retry_max_attempts: 200
                            retry_host_predicate:
                              - name: envoy.retry_host_predicates.previous_hosts
                                typed_config:
                                  "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                  # Put a cache's filter here, or its hits are not counted.
                  # Put a login's filter here too. Further up, it could remove a header that a limit needs.
                  # It must come first only if a limit counts something that it adds, such as a user's ID.
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
                route_config:
                  virtual_hosts:
                    - name: service
                      domains: ["*"]
                      # If pages on another origin call your service, name that origin here.
                      typed_per_filter_config:
                        envoy.filters.http.cors:
                          "@type": type.googleapis.com/envoy.extensions.filters.http.cors.v3.CorsPolicy
                          allow_origin_string_match: [{ exact: "https://app.example.com" }]
                          allow_methods: GET, POST, PUT, PATCH, DELETE
                          allow_headers: Authorization, Content-Type, X-Api-Key
                          expose_headers: Retry-After, RateLimit, X-RateLimit-Reset
                      # Each entry produces one descriptor, and a request must pass all of them.
                      # Envoy skips a descriptor whose header is missing, so a client can avoid it. Always
                      # limit by address too. A route with rate limits of its own must repeat these.
                      rate_limits:
                        - actions: [{ remote_address: {} }]
                        - actions:
                            - request_headers: { header_name: x-api-key, descriptor_key: api_key }
                        # Match a path here, and do not send it to the node, because a client can vary its
                        # case and its query string. This prefix also matches `/login2`.
                        - actions:
                            - header_value_match:
                                descriptor_key: generic_key
                                descriptor_value: login
                                headers:
                                  - name: ":path"
                                    string_match: { prefix: /login, ignore_case: true }
                            - remote_address: {}
                      # PHP would read these as `X-Api-Key` too.
                      request_headers_to_remove: [x.api.key, x.api-key, x-api.key]
                      # If the client sent several API keys, pass on only the one that was counted.
                      request_headers_to_add:
                        - header: { key: x-api-key, value: "%REQ(x-api-key)%" }
                          append_action: OVERWRITE_IF_EXISTS
                          keep_empty_value: true
                      routes:
                        - match: { prefix: / }
                          route: { cluster: service }
  clusters:
    - name: limiter
      type: STATIC
      connect_timeout: 0.25s
      # The bound on the checks in flight: 2,000 for each core of all nodes, divided among your Envoys.
      # If you fail open, raise both numbers as marked, or Envoy lets the excess pass uncounted. A flood
      # can then make the nodes time out, which turns the limit off.
      circuit_breakers:
        thresholds:
          - max_requests: 6000  # fail open: 1000000
            max_pending_requests: 6000  # fail open: 1000000
            max_retries: 1000000
      # Keeps the calls to a silent node from using up the bound.
      lb_policy: LEAST_REQUEST
      # gRPC, without TLS. To add TLS, see src/docs/guides/proxy-https.md.
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          # A node allows 256 calls at a time on a connection, and resets the rest.
          explicit_http_config: { http2_protocol_options: { max_concurrent_streams: 256 } }
      # A node that is shutting down fails its health check for 3 s before it closes the port.
      # A node that has crashed times out, and one that is cut off from its peers fails the check.
      health_checks:
        - grpc_health_check: { service_name: envoy.service.ratelimit.v3.RateLimitService }
          timeout: 1s
          interval: 1s
          no_traffic_interval: 1s
          healthy_threshold: 1
          unhealthy_threshold: 1
      # By default Envoy ignores the health checks once fewer than 50% of the nodes pass them. With 1%,
      # it does so only if none does. A lone survivor then answers as the policy's `on_failure` says.
      common_lb_config: { healthy_panic_threshold: { value: 1 } }
      load_assignment:
        cluster_name: limiter
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 10.0.0.1, port_value: 7480 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.2, port_value: 7480 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.3, port_value: 7480 } } }
    - name: service
      type: STATIC
      load_assignment:
        cluster_name: service
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 8000 } } }
