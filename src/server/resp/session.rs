//! The command table, and the per-connection state behind the commands that do not need the
//! limiter.

use std::net::IpAddr;

use ratelimit_cluster::audit::Protocol;
use ratelimit_core::protocol::error::WireError;

use super::codec::{
    Arguments, RespVersion, write_array, write_bulk, write_empty_set, write_integer, write_map,
    write_null, write_simple,
};
use crate::auth::secret::SecretHash;
use crate::auth::{AccessError, Authenticator, Caller, log_refusal};

/// Failed authentication attempts after which the connection is closed.
const MAX_AUTH_FAILURES: u32 = 8;

const MAX_CLIENT_NAME_BYTES: usize = 256;

/// Longest prefix of an unknown command's name that is quoted in the error.
const MAX_QUOTED_BYTES: usize = 64;

/// The reply to `INFO` for any section. Some clients connect only to a master, and Spring's health
/// indicator needs a `redis_version`. This is the first version that has `HELLO` and RESP3.
const INFO: &str = concat!(
    "# Server\r\nredis_version:6.0.0\r\nredis_mode:standalone\r\n",
    "server_name:ratelimitd\r\nserver_version:",
    env!("CARGO_PKG_VERSION"),
    "\r\n\r\n# Replication\r\nrole:master\r\n"
);

/// The commands with which rate limiting libraries load and run Lua.
#[rustfmt::skip]
const SCRIPTING_COMMANDS: [&str; 8] =
    ["eval", "eval_ro", "evalsha", "evalsha_ro", "script", "fcall", "fcall_ro", "function"];

const CLIENT_SUBCOMMANDS: [&str; 5] = ["setinfo", "setname", "getname", "id", "tracking"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RespCommand {
    RateLimit,
    Throttle,
    Delete,
    Session(SessionCommand),
}

/// A command that does not need the limiter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionCommand {
    Auth,
    Client,
    Command,
    Discard,
    Echo,
    Exec,
    Hello,
    Info,
    Multi,
    Ping,
    Quit,
    Reset,
    Select,
}

struct CommandSpec {
    command: RespCommand,
    name: &'static str,
    /// The number of arguments, including the name. As in Redis, `-n` means at least `n`.
    arity: i8,
    /// The position of the key, or 0 if there is none.
    key_index: u8,
    summary: &'static str,
}

const fn spec(
    command: RespCommand,
    name: &'static str,
    arity: i8,
    key_index: u8,
    summary: &'static str,
) -> CommandSpec {
    CommandSpec {
        command,
        name,
        arity,
        key_index,
        summary,
    }
}

const fn session(
    command: SessionCommand,
    name: &'static str,
    arity: i8,
    summary: &'static str,
) -> CommandSpec {
    spec(RespCommand::Session(command), name, arity, 0, summary)
}

/// Searched linearly, so the most frequent commands come first.
#[rustfmt::skip]
const COMMANDS: [CommandSpec; 17] = [
    spec(RespCommand::RateLimit, "ratelimit", -3, 2,
        "RATELIMIT policy key [cost]: checks a key against a configured policy"),
    spec(RespCommand::Throttle, "cl.throttle", -5, 1,
        "CL.THROTTLE key max_burst count period [quantity]: checks a key against an inline limit"),
    spec(RespCommand::Delete, "del", -2, 1, "Resets keys of CL.THROTTLE"),
    spec(RespCommand::Delete, "unlink", -2, 1, "Resets keys of CL.THROTTLE"),
    session(SessionCommand::Ping, "ping", -1, "Returns PONG, or the given message"),
    session(SessionCommand::Auth, "auth", -2, "Authenticates the connection"),
    session(SessionCommand::Hello, "hello", -1, "Selects the protocol version"),
    session(SessionCommand::Client, "client", -2, "Gets or sets connection attributes"),
    session(SessionCommand::Command, "command", -1, "Describes the supported commands"),
    session(SessionCommand::Echo, "echo", 2, "Returns the given message"),
    session(SessionCommand::Info, "info", -1, "Returns information about the server"),
    session(SessionCommand::Select, "select", 2, "Selects a database; only 0 exists"),
    session(SessionCommand::Multi, "multi", 1, "Starts a transaction, in which every command fails"),
    session(SessionCommand::Exec, "exec", 1, "Ends a transaction with an error"),
    session(SessionCommand::Discard, "discard", 1, "Discards a transaction"),
    session(SessionCommand::Reset, "reset", 1, "Resets the connection"),
    session(SessionCommand::Quit, "quit", -1, "Closes the connection"),
];

impl RespCommand {
    /// Finds the command by its name and checks its arity.
    pub(super) fn lookup(arguments: &Arguments<'_, '_>) -> Result<Self, RespError> {
        let spec = COMMANDS
            .iter()
            .find(|spec| arguments.is(0, spec.name))
            .ok_or_else(|| {
                let name = quote(arguments.get(0));
                if SCRIPTING_COMMANDS.iter().any(|name| arguments.is(0, name)) {
                    RespError::Scripting(name)
                } else {
                    RespError::UnknownCommand(name)
                }
            })?;
        let required = usize::from(spec.arity.unsigned_abs());
        let is_variadic = spec.arity < 0;
        if arguments.len() == required || (is_variadic && arguments.len() > required) {
            Ok(spec.command)
        } else {
            Err(RespError::Arity(spec.name))
        }
    }
}

/// An error reply that does not come from the limiter. Messages that clients match on are the same
/// as in Redis.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum RespError {
    #[error("ERR unknown command '{0}'; COMMAND lists the supported commands")]
    UnknownCommand(String),
    /// Not `NOSCRIPT`, to which clients react by loading the script and trying again.
    #[error(
        "ERR '{0}' is not supported: this server is a rate limiter without Lua or data commands, so \
         limiters that run scripts cannot work with it; send RATELIMIT policy key [cost] or \
         CL.THROTTLE key max_burst count period [quantity] instead"
    )]
    Scripting(String),
    #[error("ERR unknown subcommand '{0}' of 'client'")]
    UnknownSubcommand(String),
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(&'static str),
    #[error("ERR value is not an integer or out of range")]
    NotAnInteger,
    #[error("ERR value is too large; the maximum is {max}")]
    TooLarge { max: u64 },
    #[error("ERR count_per_period and period must be at least 1")]
    ZeroRate,
    #[error("ERR syntax error in '{0}'")]
    Syntax(&'static str),
    #[error("ERR Client names cannot contain spaces, newlines or special characters.")]
    InvalidClientName,
    #[error("ERR Client names cannot be longer than {MAX_CLIENT_NAME_BYTES} bytes.")]
    ClientNameTooLong,
    #[error("BADKEY a key or policy must be valid UTF-8")]
    NotUtf8,
    #[error("NOAUTH Authentication required.")]
    NoAuth,
    #[error("WRONGPASS invalid username-password pair or user is disabled.")]
    WrongPassword,
    #[error("NOPERM {0}")]
    NoPermission(#[from] AccessError),
    #[error("NOPROTO unsupported protocol version; use 2 or 3")]
    UnsupportedVersion,
    #[error("ERR transactions are not supported, and nothing was counted; pipeline without MULTI")]
    InTransaction,
    #[error("EXECABORT Transaction discarded because of previous errors.")]
    TransactionAborted,
    #[error("ERR DB index is out of range; only 0 exists")]
    UnknownDatabase,
    #[error("INTERNAL {}", WireError::Internal)]
    Internal,
}

/// The state of one connection.
#[derive(Debug)]
pub(super) struct RespSession {
    client_id: u64,
    client_name: Vec<u8>,
    version: RespVersion,
    /// Set between `MULTI` and `EXEC`. Clients look only at the reply to `EXEC`, so nothing in
    /// between may count.
    in_transaction: bool,
    auth: Authenticator,
    address: IpAddr,
    /// From the last successful `AUTH`.
    token: Option<SecretHash>,
    /// `None` until the client has sent a token that is needed, and once that is revoked.
    caller: Option<Caller>,
    auth_failures: u32,
}

impl RespSession {
    pub(super) fn new(client_id: u64, auth: Authenticator, address: IpAddr) -> Self {
        Self {
            client_id,
            client_name: Vec::new(),
            version: RespVersion::Resp2,
            in_transaction: false,
            token: None,
            caller: auth.authenticate_redis(None, address),
            auth,
            address,
            auth_failures: 0,
        }
    }

    pub(super) const fn is_authenticated(&self) -> bool {
        self.caller.is_some()
    }

    /// Looks the connection's token up again, because a reload may have changed or revoked it.
    pub(super) fn refresh_caller(&mut self) -> Option<&Caller> {
        self.caller = self
            .auth
            .authenticate_redis(self.token.as_ref(), self.address);
        self.caller.as_ref()
    }

    /// Fails unless the client has authenticated.
    pub(super) fn caller(&self) -> Result<&Caller, RespError> {
        self.caller
            .as_ref()
            .ok_or_else(|| self.refuse(RespError::NoAuth))
    }

    pub(super) const fn is_locked_out(&self) -> bool {
        self.auth_failures >= MAX_AUTH_FAILURES
    }

    /// Fails if `command` may not run in the connection's current state.
    pub(super) fn check_state(&self, command: RespCommand) -> Result<(), RespError> {
        use RespCommand::Session;
        use SessionCommand::{Auth, Discard, Exec, Hello, Quit, Reset};
        if !self.is_authenticated() && !matches!(command, Session(Auth | Hello | Quit | Reset)) {
            Err(self.refuse(RespError::NoAuth))
        } else if self.in_transaction && !matches!(command, Session(Discard | Exec | Quit | Reset))
        {
            Err(RespError::InTransaction)
        } else {
            Ok(())
        }
    }

    /// Executes `command`, and appends its reply unless it fails.
    pub(super) fn execute(
        &mut self,
        command: SessionCommand,
        arguments: &Arguments<'_, '_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RespError> {
        match command {
            SessionCommand::Ping => match arguments.len() {
                1 => write_simple(out, "PONG"),
                2 => write_bulk(out, arguments.get(1)),
                _ => return Err(RespError::Arity("ping")),
            },
            SessionCommand::Echo => write_bulk(out, arguments.get(1)),
            SessionCommand::Auth => {
                match arguments.len() {
                    2 => self.authenticate(None, arguments.get(1))?,
                    3 => self.authenticate(Some(arguments.get(1)), arguments.get(2))?,
                    _ => return Err(RespError::Arity("auth")),
                }
                write_simple(out, "OK");
            }
            SessionCommand::Hello => self.hello(arguments, out)?,
            SessionCommand::Client => self.client(arguments, out)?,
            SessionCommand::Command => describe_commands(arguments, self.version, out)?,
            SessionCommand::Info => write_bulk(out, INFO),
            SessionCommand::Select if arguments.is(1, "0") => write_simple(out, "OK"),
            SessionCommand::Select => return Err(RespError::UnknownDatabase),
            SessionCommand::Multi | SessionCommand::Discard => {
                self.in_transaction = command == SessionCommand::Multi;
                write_simple(out, "OK");
            }
            SessionCommand::Exec => {
                self.in_transaction = false;
                return Err(RespError::TransactionAborted);
            }
            SessionCommand::Reset => {
                *self = Self {
                    auth_failures: self.auth_failures,
                    ..Self::new(self.client_id, self.auth.clone(), self.address)
                };
                write_simple(out, "RESET");
            }
            SessionCommand::Quit => write_simple(out, "OK"),
        }
        Ok(())
    }

    /// The only user is `default`, and its password is a token. As over HTTP, a node that requires
    /// no token ignores an unknown one, so that clients can send theirs before the node has it.
    fn authenticate(&mut self, user: Option<&[u8]>, password: &[u8]) -> Result<(), RespError> {
        let token = SecretHash::of(password);
        let caller = self.auth.authenticate_redis(Some(&token), self.address);
        if caller.is_some() && user.is_none_or(|user| user == b"default") {
            self.token = Some(token);
            self.caller = caller;
            return Ok(());
        }
        self.auth_failures += 1;
        Err(self.refuse(RespError::WrongPassword))
    }

    /// Logs that the client has no valid token, and returns `reply`.
    fn refuse(&self, reply: RespError) -> RespError {
        log_refusal(
            Protocol::Redis,
            self.address,
            None,
            &AccessError::InvalidPassword,
        );
        reply
    }

    fn set_client_name(&mut self, name: &[u8]) -> Result<(), RespError> {
        if name.len() > MAX_CLIENT_NAME_BYTES {
            return Err(RespError::ClientNameTooLong);
        }
        if !name.iter().all(u8::is_ascii_graphic) {
            return Err(RespError::InvalidClientName);
        }
        name.clone_into(&mut self.client_name);
        Ok(())
    }

    /// `HELLO [version [AUTH user password] [SETNAME name]]`
    fn hello(&mut self, arguments: &Arguments<'_, '_>, out: &mut Vec<u8>) -> Result<(), RespError> {
        let version = match arguments.get(1) {
            _ if arguments.len() == 1 => self.version,
            b"2" => RespVersion::Resp2,
            b"3" => RespVersion::Resp3,
            _ => return Err(RespError::UnsupportedVersion),
        };

        let mut index = 2;
        while index < arguments.len() {
            if arguments.is(index, "auth") && index + 2 < arguments.len() {
                let user = arguments.get(index + 1);
                let password = arguments.get(index + 2);
                self.authenticate(Some(user), password)?;
                index += 3;
            } else if arguments.is(index, "setname") && index + 1 < arguments.len() {
                self.set_client_name(arguments.get(index + 1))?;
                index += 2;
            } else {
                return Err(RespError::Syntax("hello"));
            }
        }
        if !self.is_authenticated() {
            return Err(self.refuse(RespError::NoAuth));
        }

        self.version = version;
        write_map(out, version, 7);
        for (name, value) in [
            ("server", "ratelimitd"),
            ("version", env!("CARGO_PKG_VERSION")),
            ("mode", "standalone"),
            ("role", "master"),
        ] {
            write_bulk(out, name);
            write_bulk(out, value);
        }

        write_bulk(out, "proto");
        write_integer(out, version as u8);
        write_bulk(out, "id");
        write_integer(out, self.client_id);
        write_bulk(out, "modules");
        write_array(out, 0);
        Ok(())
    }

    /// The `CLIENT` subcommands that client libraries send when they connect.
    fn client(
        &mut self,
        arguments: &Arguments<'_, '_>,
        out: &mut Vec<u8>,
    ) -> Result<(), RespError> {
        let is = |subcommand| arguments.is(1, subcommand);
        match arguments.len() {
            4 if is("setinfo") => write_simple(out, "OK"),
            3 if is("setname") => {
                self.set_client_name(arguments.get(2))?;
                write_simple(out, "OK");
            }
            2 if is("getname") && self.client_name.is_empty() => write_null(out, self.version),
            2 if is("getname") => write_bulk(out, &self.client_name),
            2 if is("id") => write_integer(out, self.client_id),
            // No reply here can be cached, so tracking never needs to send an invalidation.
            3.. if is("tracking") && (arguments.is(2, "on") || arguments.is(2, "off")) => {
                write_simple(out, "OK");
            }
            _ if CLIENT_SUBCOMMANDS.into_iter().any(is) => {
                return Err(RespError::Syntax("client"));
            }
            _ => return Err(RespError::UnknownSubcommand(quote(arguments.get(1)))),
        }
        Ok(())
    }
}

/// `COMMAND [COUNT | LIST | INFO [name …] | DOCS [name …]]`
fn describe_commands(
    arguments: &Arguments<'_, '_>,
    version: RespVersion,
    out: &mut Vec<u8>,
) -> Result<(), RespError> {
    let names = 2..arguments.len();
    let selected: Vec<_> = COMMANDS
        .iter()
        .filter(|spec| {
            names.is_empty() || names.clone().any(|index| arguments.is(index, spec.name))
        })
        .collect();
    if arguments.len() == 1 || arguments.is(1, "info") {
        write_array(out, selected.len());
        for spec in selected {
            spec.write_info(version, out);
        }
    } else if arguments.is(1, "docs") {
        write_map(out, version, selected.len());
        for spec in selected {
            spec.write_docs(version, out);
        }
    } else if arguments.is(1, "count") && names.is_empty() {
        write_integer(out, selected.len());
    } else if arguments.is(1, "list") && names.is_empty() {
        write_array(out, selected.len());
        for spec in selected {
            write_bulk(out, spec.name);
        }
    } else {
        return Err(RespError::Syntax("command"));
    }
    Ok(())
}

impl CommandSpec {
    fn write_info(&self, version: RespVersion, out: &mut Vec<u8>) {
        let has_key = self.key_index > 0;
        write_array(out, 10);
        write_bulk(out, self.name);
        write_integer(out, self.arity);
        write_array(out, 1);
        write_simple(out, if has_key { "write" } else { "fast" });
        // First key, last key (-1 for the last argument) and step.
        write_integer(out, self.key_index);
        if self.command == RespCommand::Delete {
            write_integer(out, -1);
        } else {
            write_integer(out, self.key_index);
        }
        write_integer(out, u8::from(has_key));
        // ACL categories, tips, key specifications and subcommands.
        for _ in 0..4 {
            write_empty_set(out, version);
        }
    }

    fn write_docs(&self, version: RespVersion, out: &mut Vec<u8>) {
        write_bulk(out, self.name);
        write_map(out, version, 3);
        for (name, value) in [
            ("summary", self.summary),
            ("since", env!("CARGO_PKG_VERSION")),
            ("group", "rate limiter"),
        ] {
            write_bulk(out, name);
            write_bulk(out, value);
        }
    }
}

fn quote(name: &[u8]) -> String {
    String::from_utf8_lossy(&name[..name.len().min(MAX_QUOTED_BYTES)]).into_owned()
}
