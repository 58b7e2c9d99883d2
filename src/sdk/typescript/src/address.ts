const WITH_PORT = /^(?:(\d+(?:\.\d+){3}):\d+|\[([\da-f:.]+)(?:%[\w.-]*)?\](?::\d+)?)$/i;

/**
 * Drops the port from a client's address, as in `192.0.2.1:4711` or `[2001:db8::1]:4711`. Any other
 * text is returned as it is.
 *
 * Some load balancers write the port into `X-Forwarded-For`, and each connection has a new one. The
 * middleware does this itself, so you need it only for a key that merely contains the address, or in
 * the `keyGenerator` of another library.
 */
export function withoutPort(address: string): string {
  const [, ipv4, ipv6] = WITH_PORT.exec(address) ?? [];
  return ipv4 ?? ipv6 ?? address;
}
