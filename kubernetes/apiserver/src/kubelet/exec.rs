//! Answers `exec` in a pod of a simulated node with the output of a test's script, over WebSocket or SPDY.

use super::{spdy, tunnel};
use crate::limits::{EXEC_OUTPUT_BYTES_MAX, EXEC_SCRIPT_MAX};
use crate::route::header;
use anyhow::{Context as _, anyhow, ensure};
use axum::extract::FromRequestParts as _;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue};
use axum::response::Response;
use hyper_util::rt::TokioIo;
use mechi_model::json::Json;
use mechi_model::rules::status::{self, Result, Status};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::process::Stdio;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::Command;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

const V4: &str = "v4.channel.k8s.io";
const V5: &str = "v5.channel.k8s.io";

// The channels of a WebSocket.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const EXIT_STATUS: u8 = 3;

/// The exit code that is reported if the script is killed by a signal.
const KILLED: i32 = 137;

/// A script for `sh`. Its arguments are the command that a client wants to run.
#[derive(Clone, Debug)]
pub struct ExecScript {
    /// The source code of the script.
    pub script: OsString,
    /// Environment variables to set in addition to `POD_NAMESPACE`, `POD_NAME` and `CONTAINER_NAME`.
    pub variables: Vec<(&'static str, OsString)>,
}

/// The script's output for the client. A stream that the client has not requested is `None`.
struct Output {
    stdout: Option<Vec<u8>>,
    stderr: Option<Vec<u8>>,
    /// A `Status` with the exit code.
    exit_status: Vec<u8>,
}

impl ExecScript {
    /// Runs the script, and returns an upgrade response. The script's output is then sent over the upgraded connection.
    ///
    /// `options` are the call's `PodExecOptions`. The client's input is discarded, and so are errors of its connection.
    pub(super) async fn answer(
        &self,
        head: &mut Parts,
        pod: &Value,
        container: &str,
        options: &Value,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response> {
        if header(&head.headers, "upgrade").eq_ignore_ascii_case("websocket") {
            let upgrade = WebSocketUpgrade::from_request_parts(head, &()).await;
            let upgrade = upgrade.map_err(|why| Status::bad_request(why.body_text()))?;
            let output = self.run_with_timeout(pod, container, options).await?;
            return Ok(answer_over_websocket(upgrade, output, permit));
        }

        let client = tunnel::Client::of(head)?;
        let output = self.run_with_timeout(pod, container, options).await?;
        answer_over_spdy(client, output, options, permit)
    }

    async fn run_with_timeout(&self, pod: &Value, container: &str, options: &Value) -> Result<Output> {
        let output = match timeout(EXEC_SCRIPT_MAX, self.run(pod, container, options)).await {
            Ok(output) => output,
            Err(_) => Err(anyhow!("it has not ended within {EXEC_SCRIPT_MAX:?}")),
        };
        output.map_err(|why| Status::internal(format!("run the script of --exec: {why:#}")))
    }

    async fn run(&self, pod: &Value, container: &str, options: &Value) -> anyhow::Result<Output> {
        let mut command = Command::new("sh");
        // The word after the script becomes `$0`, so that the client's command starts at `$1`.
        command.arg("-c").arg(&self.script).arg("exec").args(options.texts("command"));
        command.envs(self.variables.clone());
        command.envs([("POD_NAMESPACE", pod.namespace()), ("POD_NAME", pod.name()), ("CONTAINER_NAME", container)]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);

        let mut child = command.spawn()?;
        let (mut stdout, mut stderr) = tokio::try_join!(read(child.stdout.take()), read(child.stderr.take()))?;
        let exit_code = child.wait().await?.code().unwrap_or(KILLED);

        // A terminal has only one stream.
        let has_terminal = options.is("tty");
        if has_terminal {
            stdout.append(&mut stderr);
        }
        Ok(Output {
            stdout: options.is("stdout").then_some(stdout),
            stderr: (options.is("stderr") && !has_terminal).then_some(stderr),
            exit_status: exit_status(exit_code).to_string().into_bytes(),
        })
    }
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> anyhow::Result<Vec<u8>> {
    let mut output = Vec::new();
    pipe.context("it has no pipe")?.take(EXEC_OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut output).await?;

    ensure!(output.len() <= EXEC_OUTPUT_BYTES_MAX, "it has printed more than {EXEC_OUTPUT_BYTES_MAX} bytes");
    Ok(output)
}

fn exit_status(code: i32) -> Value {
    if code == 0 {
        return status::success();
    }

    Status::new(500, "NonZeroExitCode", format!("command terminated with exit code {code}"))
        .with_causes(vec![json!({"reason": "ExitCode", "message": code.to_string()})])
        .to_json()
}

fn answer_over_spdy(
    client: tunnel::Client,
    output: Output,
    options: &Value,
    permit: OwnedSemaphorePermit,
) -> Result<Response> {
    // The client opens its requested streams in this order. Nothing is sent on its input streams, stdin and tty resize.
    let input_stream = |option: &str| if options.is(option) { Some(Vec::new()) } else { None };
    let streams = [Some(output.exit_status), input_stream("stdin"), output.stdout, output.stderr, input_stream("tty")];
    let streams: Vec<Vec<u8>> = streams.into_iter().flatten().collect();

    let headers = [("connection", "Upgrade"), ("upgrade", "SPDY/3.1"), ("x-stream-protocol-version", V4)];
    let headers = headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
    client.switch(headers.into_iter().collect(), permit, |client| async move {
        let _ = timeout(EXEC_SCRIPT_MAX, spdy::send(TokioIo::new(client), &streams)).await;
    })
}

fn answer_over_websocket(upgrade: WebSocketUpgrade, output: Output, permit: OwnedSemaphorePermit) -> Response {
    upgrade.protocols([V5, V4]).on_upgrade(async move |socket| {
        let _ = timeout(EXEC_SCRIPT_MAX, send_messages(socket, output)).await;
        drop(permit);
    })
}

/// Sends the output, and reads until the client closes. Each message begins with the number of its channel.
async fn send_messages(mut socket: WebSocket, output: Output) -> std::result::Result<(), axum::Error> {
    let channels = [(STDOUT, output.stdout), (STDERR, output.stderr), (EXIT_STATUS, Some(output.exit_status))];
    for (channel, content) in channels {
        let content = content.unwrap_or_default();
        if !content.is_empty() {
            socket.send(Message::binary([&[channel], &content[..]].concat())).await?;
        }
    }

    let normal = CloseFrame { code: close_code::NORMAL, reason: "".into() };
    socket.send(Message::Close(Some(normal))).await?;
    while socket.recv().await.transpose()?.is_some() {}
    Ok(())
}
