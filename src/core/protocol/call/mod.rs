//! Pairs each request with the type of its result.
//!
//! On the wire, all responses of a protocol are variants of one enum. The functions in [`key`] and
//! [`admin`] each build a [`Call`], which knows the variant that answers its request. The caller
//! sends [`Call::request`] by whatever means it has, and passes the response to [`Call::result`].

/// Builds a [`Call`] from a request, and a match arm for each response that answers it.
macro_rules! call {
    ($request:expr, $($response:pat => $result:expr),+ $(,)?) => {
        $crate::protocol::call::Call {
            request: $request,
            unpack: |response| match response.into_result()? {
                $($response => Ok($result),)+
                _ => Err($crate::protocol::call::CallError::UnexpectedResponse),
            },
        }
    };
}

pub mod admin;
pub mod key;

use super::admin::{AdminRequest, AdminResponse};
use super::client::{RequestBody, ResponseBody};
use super::error::WireError;

/// A request whose result is a `T`.
#[derive(Debug)]
pub struct Call<Request, Response, T> {
    request: Request,
    unpack: fn(Response) -> Result<T, CallError>,
}

/// A call on `ratelimit-client/1`.
pub type ClientCall<'a, T> = Call<RequestBody<'a>, ResponseBody, T>;

/// A call on `ratelimit-admin/1`.
pub type AdminCall<'a, T> = Call<AdminRequest<'a>, AdminResponse, T>;

impl<Request, Response, T> Call<Request, Response, T> {
    /// The message to send.
    pub const fn request(&self) -> &Request {
        &self.request
    }

    /// Returns what `response` holds, if it answers this request.
    pub fn result(&self, response: Response) -> Result<T, CallError> {
        (self.unpack)(response)
    }
}

/// Why a response holds no result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallError {
    /// The node responded with an error.
    Failed(WireError),
    /// The response belongs to another type of request. The request may have taken effect.
    UnexpectedResponse,
}

impl From<WireError> for CallError {
    fn from(error: WireError) -> Self {
        Self::Failed(error)
    }
}

impl From<CallError> for WireError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed(error) => error,
            CallError::UnexpectedResponse => Self::ResponseLost,
        }
    }
}
