//! One stream of an admin connection: one request, one answer.

use std::sync::Arc;

use quinn::{RecvStream, SendStream};
use tokio::time::timeout;

use super::bounds::ROUND_BYTES_MAX;
use super::pieces::End;
use super::quic::Server;
use super::service::Backend;
use crate::protocol::admin::{AdminRequest, AdminResponse};
use crate::protocol::error::WireError;
use crate::protocol::frame::{
    FrameBuffer, FrameError, MAX_ADMIN_REQUEST_BYTES, MAX_ADMIN_RESPONSE_BYTES, decode,
    encode_within,
};
use crate::transport::CloseCode;

/// Reads the request, has it carried out, and answers.
pub(super) async fn serve<S: Backend>(
    server: Arc<Server<S>>,
    mut send: SendStream,
    mut receive: RecvStream,
) -> End {
    let bounds = server.admission().bounds;
    let mut buffer = FrameBuffer::with_max(MAX_ADMIN_REQUEST_BYTES);
    let request = timeout(bounds.slow_frame_timeout, read(&mut receive, &mut buffer)).await;
    let frame = match request {
        Ok(Ok(())) => buffer.take(),
        Ok(Err(end)) => return reset(end, &mut send),
        Err(_elapsed) => return reset(End::Reset(CloseCode::SlowFrame), &mut send),
    };
    let answer = match frame.ok().flatten().map(decode::<AdminRequest<'_>>) {
        Some(Ok(request)) => server.service().admin(&request).await,
        Some(Err(error)) => failed(error.to_string()),
        None => return reset(End::Reset(CloseCode::BadFrame), &mut send),
    };
    match timeout(bounds.slow_reader_timeout, write(&mut send, answer)).await {
        Ok(end) => end,
        Err(_elapsed) => End::Close(CloseCode::SlowReader),
    }
}

/// Reads until a whole frame is there.
async fn read(receive: &mut RecvStream, buffer: &mut FrameBuffer) -> Result<(), End> {
    loop {
        match buffer.frames().next() {
            Some(Ok(_)) => return Ok(()),
            Some(Err(_too_large)) => return Err(End::Reset(CloseCode::BadFrame)),
            None => {}
        }
        match receive.read_chunk(ROUND_BYTES_MAX, true).await {
            Ok(Some(piece)) => buffer.push(&piece.bytes),
            Ok(None) => return Err(End::Reset(CloseCode::BadFrame)),
            Err(_gone) => return Err(End::Lost),
        }
    }
}

async fn write(send: &mut SendStream, answer: AdminResponse) -> End {
    let mut frame = Vec::new();
    match encode_within(MAX_ADMIN_RESPONSE_BYTES, &answer, &mut frame) {
        Ok(()) => {}
        Err(FrameError::TooLarge { max }) => {
            let short = failed(format!("the answer has more than {max} bytes"));
            if encode_within(max, &short, &mut frame).is_err() {
                return End::Reset(CloseCode::Interrupted);
            }
        }
        Err(error @ (FrameError::Undecodable(_) | FrameError::Trailing { .. })) => {
            tracing::error!(%error, "an answer cannot be sent");
            return End::Reset(CloseCode::Interrupted);
        }
    }
    // It may be long, and is there twice.
    drop(answer);
    if send.write_all(&frame).await.is_err() || send.finish().is_err() {
        return End::Lost;
    }
    match send.stopped().await {
        Ok(_) => End::Finished,
        Err(_) => End::Lost,
    }
}

fn failed(reason: String) -> AdminResponse {
    AdminResponse::Failed(WireError::Malformed { reason })
}

fn reset(end: End, send: &mut SendStream) -> End {
    if let End::Reset(code) = end {
        drop(send.reset(code.number()));
    }
    end
}
