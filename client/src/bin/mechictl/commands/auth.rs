//! `auth`: enables and disables authentication.

use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::output::say;
use crate::printers::Reply;
use crate::session::Session;
use mechi_client::Error;

/// The server's error when authentication is enabled while the user root lacks the role root.
const NO_ROOT_ROLE: &str = "etcdserver: root user does not have root role";

/// Enables authentication. If the server refuses because the user root lacks the role root, creates and grants that
/// role and tries again, as etcdctl does.
pub(super) async fn enable(call: &mut Call) -> Result<(), Exit> {
    let session = open(call, "enable").await?;
    let client = &session.client;

    if let Err(error) = client.auth_enable().await {
        let why = session.report(&error);
        if !lacks_root_role(&error) {
            return Err(Exit::new(ERROR, why));
        }

        session.ask_or_exit(client.role_add("root".into())).await?;
        session.ask_or_exit(client.user_grant_role("root".into(), "root".into())).await?;
        session.ask_or_exit(client.auth_enable()).await?;
    }

    say!("Authentication Enabled");
    Ok(())
}

fn lacks_root_role(error: &Error) -> bool {
    error.server().is_some_and(|refused| refused.message == NO_ROOT_ROLE)
}

pub(super) async fn disable(call: &mut Call) -> Result<(), Exit> {
    let session = open(call, "disable").await?;
    session.ask_or_exit(session.client.auth_disable()).await?;
    say!("Authentication Disabled");
    Ok(())
}

pub(super) async fn status(call: &mut Call) -> Result<(), Exit> {
    let session = open(call, "status").await?;
    let response = session.ask_or_exit(session.client.auth_status()).await?;
    session.print(&Reply::AuthStatus(response))
}

async fn open(call: &mut Call, name: &str) -> Result<Session, Exit> {
    if !call.args().is_empty() {
        return Err(bad_args(format!("auth {name} command does not accept any arguments")));
    }
    Session::open(call).await
}
