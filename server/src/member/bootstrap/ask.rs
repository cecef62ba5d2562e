//! Asks other members over HTTP on their peer URLs: this member may not have an identity yet, which their other
//! connections need.

use crate::config::urls::Url;
use crate::limits::{KNOWN_ANSWER_BYTES_MAX, KNOWN_ANSWER_TIMEOUT, KNOWN_CONNECT_TIMEOUT};
use crate::peer::dial;
use crate::tls::Tls;
use anyhow::{Context, Result, bail};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// Time before a member that has not read its data yet is asked again.
const AGAIN: Duration = Duration::from_millis(100);

/// A member runs but did not answer in time; holds the reason why the last attempt failed.
#[derive(Debug, thiserror::Error)]
#[error("no answer within {KNOWN_ANSWER_TIMEOUT:?}: {0}")]
pub(in crate::member) struct Unanswered(String);

/// Gets `path` from one peer URL; asks until that member has read its data.
///
/// - Errors: there is no listener, so the member does not run; it does not know the path; or [`Unanswered`].
pub(in crate::member) async fn until_answered(url: &str, tls: Option<&Tls>, path: &str) -> Result<Vec<u8>> {
    let url = Url::parse(url).map_err(anyhow::Error::msg)?;
    let mut last = String::from("the request is still open");
    let asking = async {
        loop {
            let connected = timeout(KNOWN_CONNECT_TIMEOUT, dial(&url, tls, b"http/1.1")).await;
            let stream = connected.context("connect")??;
            last = match exchange(stream, path, "").await {
                Ok((200, body)) => return Ok(body),
                Ok((503, _)) => "it is still loading its data".into(),
                Ok((code, _)) => bail!("{url} answers {code}"),
                // The connection broke, or the peer refused this member's certificate: it runs, so retry.
                Err(error) => format!("{error:#}"),
            };
            sleep(AGAIN).await;
        }
    };
    let asked = timeout(KNOWN_ANSWER_TIMEOUT, asking).await;
    asked.map_err(|_| Unanswered(last))?
}

/// Gets `path` from one peer URL, once.
///
/// - Errors: the member does not run, or has not read its data yet.
pub(in crate::member) async fn once(url: &str, tls: Option<&Tls>, path: &str) -> Result<Vec<u8>> {
    let url = Url::parse(url).map_err(anyhow::Error::msg)?;
    let connected = timeout(KNOWN_CONNECT_TIMEOUT, dial(&url, tls, b"http/1.1")).await;
    match exchange(connected.context("connect")??, path, "").await? {
        (200, body) => Ok(body),
        (code, body) => bail!("{url} answers {code}: {}", String::from_utf8_lossy(&body).trim()),
    }
}

/// One HTTP exchange on its own connection, a POST if there is a `body`. Returns the answer's code and body.
pub(crate) async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    path: &str,
    body: &str,
) -> Result<(u16, Vec<u8>)> {
    let (method, bytes) = (if body.is_empty() { "GET" } else { "POST" }, body.len());
    let request = format!("{method} {path} HTTP/1.0\r\nHost: peer\r\nContent-Length: {bytes}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(KNOWN_ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
    let end =
        answer.windows(4).position(|bytes| bytes == b"\r\n\r\n").context("the answer has no end of its headers")?;
    let head = String::from_utf8_lossy(&answer[..end]);
    let code = head.split(' ').nth(1).context("the answer has no status code")?.parse()?;
    Ok((code, answer.split_off(end + 4)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_broken_connection_does_not_count_as_an_answer() {
        let peer = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", peer.local_addr().unwrap());
        let serving = tokio::spawn(async move {
            for answer in
                ["", "HTTP/1.1 200 OK\r\n", "HTTP/1.1 503 No\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\nthe list of members"]
            {
                let (mut stream, _) = peer.accept().await.unwrap();
                // Closing with unread bytes would send a TCP reset, which may overtake the answer.
                let mut asked = [0; "GET /members HTTP/1.0\r\nHost: peer\r\nContent-Length: 0\r\n\r\n".len()];
                stream.read_exact(&mut asked).await.unwrap();
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        let answer = until_answered(&url, None, "/members").await.unwrap();
        assert_eq!(answer, b"the list of members", "it is asked until it answers");
        serving.await.unwrap();
        assert!(until_answered(&url, None, "/members").await.is_err(), "there is no listener any more");
    }
}
