//! Decides whether an HTTP/2 request is a gRPC call. Any other request is refused as grpc-go's server refuses it.

use crate::api::grpc::status::Status;
use http::{HeaderMap, HeaderValue, Method, header};

/// Checks that a request is a gRPC call, before it is routed.
///
/// # Errors
///
/// The content type is not gRPC's, or the method is not POST.
pub fn check(method: &Method, headers: &HeaderMap) -> Result<(), Status> {
    let content_type = headers.get(header::CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
    if !is_grpc(content_type) {
        return Err(Status::not_grpc(content_type));
    }
    if *method != Method::POST {
        return Err(Status::not_a_post(method));
    }
    Ok(())
}

/// Accepts `application/grpc`, also with a suffix such as `+proto` or with parameters.
fn is_grpc(content_type: &[u8]) -> bool {
    let Some(rest) = content_type.strip_prefix(b"application/grpc") else { return false };
    matches!(rest.first(), None | Some(b'+' | b';'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::status::Code;

    /// The refusal of a request: its HTTP status, its gRPC code and its text.
    fn refusal(method: Method, name: &'static str, value: &str) -> Option<(u16, Code, String)> {
        let headers = HeaderMap::from_iter([(http::HeaderName::from_static(name), value.parse().unwrap())]);
        let refused = check(&method, &headers).err()?;
        Some((refused.response::<()>().status().as_u16(), refused.code(), refused.text().to_owned()))
    }

    #[test]
    fn only_posts_of_grpcs_content_types_are_calls() {
        for content_type in ["application/grpc", "application/grpc+proto", "application/grpc;x=y"] {
            assert_eq!(refusal(Method::POST, "content-type", content_type), None, "{content_type}");
        }
        for content_type in ["application/grpc-web", "application/json"] {
            let text = format!("invalid gRPC request content-type \"{content_type}\"");
            let refused = Some((415, Code::InvalidArgument, text));
            assert_eq!(refusal(Method::POST, "content-type", content_type), refused);
        }
        let text = "invalid gRPC request content-type \"\"".to_owned();
        assert_eq!(refusal(Method::GET, "accept", "*/*"), Some((415, Code::InvalidArgument, text)));
        let text = "Received a HEADERS frame with :method \"GET\" which should be POST".to_owned();
        assert_eq!(refusal(Method::GET, "content-type", "application/grpc"), Some((405, Code::Internal, text)));
    }
}
