//! The fuzz target for the frames of a QUIC stream, and the messages in them.

use ratelimit_core::protocol::admin::AdminRequest;
use ratelimit_core::protocol::batch::read_request;
use ratelimit_core::protocol::client::{Request, Response};
use ratelimit_core::protocol::frame::{FrameBuffer, FrameError, decode, decode_extensible, encode};
use ratelimit_core::protocol::hello::Hello;
use ratelimit_core::protocol::peer::PeerHello;
use ratelimit_core::protocol::replication::ReplicaFrame;
use ratelimit_core::protocol::snapshot::SnapshotRequest;
use serde::Serialize;

/// If `$decode` accepts `$body`, then encoding and decoding that gives an equal message. The
/// bytes may differ, because a varint has several encodings.
///
/// This is a macro because some messages borrow from their bytes.
macro_rules! assert_round_trip {
    ($decode:expr, $body:expr) => {
        if let Ok(message) = $decode($body) {
            let encoded = encode_body(&message);
            assert_eq!($decode(&encoded), Ok(message));
        }
    };
}

pub(crate) fn fuzz_frames(stream: &[u8]) {
    let frames = read_frames(stream, usize::MAX);
    for chunk_bytes in [1, 7] {
        assert_eq!(read_frames(stream, chunk_bytes), frames);
    }

    for body in frames.iter().flatten() {
        assert_reads_client_messages(body);
        assert_round_trip!(decode_extensible::<Hello>, body);
        assert_round_trip!(decode::<Request<'_>>, body);
        assert_round_trip!(decode::<Response>, body);
        assert_round_trip!(decode_extensible::<AdminRequest<'_>>, body);
        assert_round_trip!(decode::<PeerHello>, body);
        assert_round_trip!(decode::<ReplicaFrame>, body);
        assert_round_trip!(decode::<SnapshotRequest>, body);
    }
}

/// Nodes and clients skip unknown fields. If there are none, they read what the strict decoder does.
fn assert_reads_client_messages(body: &[u8]) {
    let hello = decode_extensible::<Hello>(body);
    if let Ok(strict) = decode(body) {
        assert_eq!(hello, Ok(strict));
    }

    let response = Response::decode(body);
    if let Ok(strict) = decode(body) {
        assert_eq!(response, Ok(strict));
    }

    let request = read_request(body, &mut Vec::new(), &mut Vec::new());
    assert!(request.is_ok() || decode::<Request<'_>>(body).is_err());
}

/// The bodies of a stream that arrives in chunks, up to and including the first error.
fn read_frames(stream: &[u8], chunk_bytes: usize) -> Vec<Result<Vec<u8>, FrameError>> {
    let mut buffer = FrameBuffer::default();
    let mut frames = Vec::new();
    for chunk in stream.chunks(chunk_bytes) {
        buffer.push(chunk);
        while let Some(frame) = buffer.take().transpose() {
            let is_fatal = frame.is_err();
            frames.push(frame.map(<[u8]>::to_vec));
            if is_fatal {
                return frames;
            }
        }
    }
    frames
}

fn encode_body(message: &impl Serialize) -> Vec<u8> {
    let mut frame = Vec::new();
    encode(message, &mut frame).expect("a decoded message can be encoded");
    read_frames(&frame, usize::MAX)
        .remove(0)
        .expect("an encoded frame can be read")
}
