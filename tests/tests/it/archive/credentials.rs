//! Temporary credentials are fetched and renewed as by AWS's own clients.

use super::mock::{Mock, Wrong};
use super::rules::{KEY_ID, SECRET};
use super::*;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};

/// Serves credentials as a pod's agent does. Returns its URL, and the token of each request.
fn agent() -> (String, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/credentials", listener.local_addr().expect("bound"));
    let (sender, tokens) = channel();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().take(100) {
            let head = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            for token in head.filter_map(|line| line.strip_prefix("authorization: ").map(str::to_owned)) {
                let _ = sender.send(token);
            }
            let issued = serde_json::json!({
                "AccessKeyId": KEY_ID, "SecretAccessKey": SECRET, "Token": "t0ken", "Expiration": "2999-01-01T00:00:00Z"
            });
            let _ = write!(stream, "HTTP/1.0 200 OK\r\n\r\n{issued}");
        }
    });
    (url, tokens)
}

/// A bucket whose clients have no credentials yet, but the file `token`.
fn bucket() -> (Source, Mock) {
    let mut source = Source::new();
    let mock = Mock::serve(&mut source);
    source.env.retain(|(name, _)| !name.contains("ACCESS_KEY"));
    fs::write(source.path("token"), "opensesame\n").expect("ours");
    (source, mock)
}

#[test]
fn credentials_that_the_bucket_calls_expired_are_fetched_again_with_the_trimmed_token() {
    let (mut source, mock) = bucket();
    let (url, tokens) = agent();
    source.set("AWS_CONTAINER_CREDENTIALS_FULL_URI", &url);
    source.set("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", &source.path("token"));

    mock.state().wrong.push(("PUT".into(), Wrong::Error(400, "ExpiredToken")));
    source.run("check", &[]).expect("it passes");
    assert_eq!(Vec::from_iter(tokens.try_iter()), ["opensesame"; 2]);
}
