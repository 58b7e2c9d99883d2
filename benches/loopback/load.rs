//! A closed-loop load on echo servers, modelled on `ratelimitctl load`: each caller sends its next
//! message to a random server when the previous one has returned. Messages that are ready together
//! share a write.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Barrier, LazyLock};
use std::time::Duration;
use std::{fmt, thread};

use bytes::Bytes;
use quinn::{RecvStream, SendStream};
use tokio::sync::Notify;
use tokio::task::LocalSet;

use crate::echo::{
    EchoStream, MESSAGE_BYTES, {self},
};
use crate::{now_ns, runtime};

/// The number of client threads, equal to that of server threads in the published benchmarks.
const THREADS: usize = 2;

/// The maximum number of chunks taken from a stream in one read.
const MAX_CHUNKS: usize = 32;

/// The echo servers, each on its own thread.
static SERVERS: LazyLock<[SocketAddr; 3]> = LazyLock::new(|| [(); 3].map(|()| echo::serve()));

/// The shape of the load.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    clients: usize,
    /// The number of messages that each client keeps in flight.
    callers: usize,
    /// The number of servers to which each client is connected.
    servers: usize,
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers = self.servers;
        let connections = self.clients * self.servers;
        write!(f, "{servers} server(s), {connections} connections")
    }
}

/// The state that the tasks of one client share.
struct ClientState {
    /// For each server, the number of queued messages and the signal that wakes its writer.
    queued: Vec<(Cell<usize>, Notify)>,
    random: Cell<u64>,
    done: Cell<u64>,
}

impl Layout {
    /// Models one server with two threads, each client being connected to one of them.
    pub(crate) const fn one_server(clients: usize, callers: usize) -> Self {
        Self {
            clients,
            callers,
            servers: 1,
        }
    }

    /// Models three servers with one thread each.
    pub(crate) const fn three_servers(clients: usize, callers: usize) -> Self {
        Self {
            clients,
            callers,
            servers: 3,
        }
    }

    fn servers_of(&self, client: usize) -> Vec<SocketAddr> {
        let first = if self.servers == 1 {
            client % THREADS
        } else {
            0
        };
        let servers = SERVERS.iter().skip(first).take(self.servers);
        servers.copied().collect()
    }

    /// Runs the load for `time_ms` and returns its throughput.
    pub(crate) fn messages_per_second(&self, time_ms: u64) -> u64 {
        let start = Arc::new(Barrier::new(THREADS));
        let threads: Vec<_> = (0..THREADS)
            .map(|n| {
                let layout = *self;
                let start = Arc::clone(&start);
                thread::spawn(move || layout.send(n, &start, time_ms))
            })
            .collect();
        let rates = threads
            .into_iter()
            .map(|handle| handle.join().expect("a thread"));
        rates.sum()
    }

    /// Runs one thread's share of the clients and returns their messages per second.
    fn send(self, thread: usize, start: &Barrier, time_ms: u64) -> u64 {
        let runtime = runtime();
        let local = LocalSet::new();
        let clients = (thread..self.clients).step_by(THREADS);
        let connected = async {
            let mut connected = Vec::new();
            for client in clients {
                let mut streams = Vec::new();
                for server in self.servers_of(client) {
                    streams.push(echo::connect(server).await);
                }
                connected.push((client, streams));
            }
            connected
        };
        let connected = runtime.block_on(connected);
        start.wait();
        let start_ns = now_ns();
        let state: Vec<_> = connected
            .into_iter()
            .map(|(client, streams)| self.start(&local, client, streams))
            .collect();
        let timer = local.run_until(async {
            tokio::time::sleep(Duration::from_millis(time_ms)).await;
        });
        runtime.block_on(timer);
        let done: u64 = state.iter().map(|state| state.done.get()).sum();
        done * 1_000_000_000 / (now_ns() - start_ns).max(1)
    }

    fn start(&self, local: &LocalSet, client: usize, streams: Vec<EchoStream>) -> Rc<ClientState> {
        let queued = streams.iter().map(|_| (Cell::new(0), Notify::new()));
        let state = Rc::new(ClientState {
            queued: queued.collect(),
            random: Cell::new(u64::try_from(client).unwrap_or(0) + 1),
            done: Cell::new(0),
        });
        for (n, stream) in streams.into_iter().enumerate() {
            let EchoStream { send, recv, .. } = stream;
            local.spawn_local(write(Rc::clone(&state), n, send));
            local.spawn_local(read(Rc::clone(&state), recv));
        }
        (0..self.callers).for_each(|_| state.queue());
        state
    }
}

impl ClientState {
    /// Queues one message for a random server.
    fn queue(&self) {
        let mut random = self.random.get();
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        self.random.set(random);
        let server_index = usize::try_from(random >> 33).unwrap_or(0) % self.queued.len();
        if let Some((count, wake)) = self.queued.get(server_index) {
            count.set(count.get() + 1);
            wake.notify_one();
        }
    }
}

async fn write(state: Rc<ClientState>, server_index: usize, mut send: SendStream) {
    let Some((count, wake)) = state.queued.get(server_index) else {
        return;
    };
    loop {
        wake.notified().await;
        // Let the other ready callers join this write.
        tokio::task::yield_now().await;
        let messages = vec![7; count.take() * MESSAGE_BYTES];
        if send.write_all(&messages).await.is_err() {
            return;
        }
    }
}

async fn read(state: Rc<ClientState>, mut recv: RecvStream) {
    let mut chunks = [const { Bytes::new() }; MAX_CHUNKS];
    let mut bytes = 0;
    while let Ok(Some(count)) = recv.read_chunks(&mut chunks).await {
        bytes += chunks.iter().take(count).map(Bytes::len).sum::<usize>();
        while bytes >= MESSAGE_BYTES {
            bytes -= MESSAGE_BYTES;
            state.done.set(state.done.get() + 1);
            state.queue();
        }
    }
}
