//! `member`: lists and changes members.

use super::get::is_serializable;
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::HEX_NAME_CHARS_MAX;
use crate::output::{complain, say, say_json};
use crate::printers::{Format, Reply};
use crate::session::Session;
use mechi_client::pb::{Member, MemberAddResponse};
use mechi_client::without_password;
use mechi_text::number::parse_uint;
use mechi_text::quote::quote;

pub(super) async fn add(call: &mut Call) -> Result<(), Exit> {
    let name = match call.args() {
        [] => return Err(bad_args("member name not provided")),
        [_] => call.text(0)?,
        many => return Err(too_many_arguments(many)),
    };
    let given_urls = call.flags.text("peer-urls").to_owned();
    let urls: Vec<String> = mechi_text::list(&given_urls).map(str::to_owned).collect();
    if urls.is_empty() {
        return Err(bad_args("member peer urls not provided"));
    }

    let session = Session::open(call).await?;
    check_urls(&urls)?;
    let response = session.ask_or_exit(session.client.member_add(urls, call.flags.on("learner"))).await?;
    print_added(&session, &name, &given_urls, &response)
}

/// The error for extra arguments of `member add`. Suggests `--peer-urls` for each argument that looks like a URL.
fn too_many_arguments(args: &[Vec<u8>]) -> Exit {
    let mut message = "too many arguments".to_owned();
    for arg in args {
        let text = String::from_utf8_lossy(arg);
        if text.to_lowercase().starts_with("http") {
            message.push_str(&format!(", did you mean --peer-urls={text}"));
        }
    }
    bad_args(message)
}

/// Prints the response, and in the simple format the environment variables that the new member needs.
fn print_added(session: &Session, name: &str, urls: &str, response: &MemberAddResponse) -> Result<(), Exit> {
    session.print(&Reply::MemberAdd(response.clone()))?;
    if session.printer.format != Format::Simple {
        return Ok(());
    }

    // The new member has no name in the response, since it has not started.
    let new_id = response.member.as_ref().map(|member| member.id);
    let mut cluster = Vec::new();
    for member in &response.members {
        let member_name = if Some(member.id) == new_id { name } else { &member.name };
        for url in &member.peer_ur_ls {
            cluster.push(format!("{member_name}={url}"));
        }
    }

    say!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"",
        quote(name.as_bytes()),
        quote(cluster.join(",").as_bytes()),
        quote(urls.as_bytes())
    );
    Ok(())
}

pub(super) async fn remove(call: &mut Call) -> Result<(), Exit> {
    let wanted = member_argument(call)?;

    let session = Session::open(call).await?;
    let id = resolve_id(&session, &wanted, bad_id).await?;
    let response = session.ask_or_exit(session.client.member_remove(id)).await?;
    session.print(&Reply::MemberRemove(id, response))
}

/// Removes a member, and adds one with the same peer URLs.
pub(super) async fn replace(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("member replace needs the name or the ID of one member"));
    }
    let wanted = call.text(0)?;

    let mut session = Session::open(call).await?;
    let members = session.ask_or_exit(session.client.member_list(true)).await?.members;
    let old = find(&members, &wanted).map_err(|why| Exit::new(ERROR, why))?;
    let name = if old.name.is_empty() { &wanted } else { &old.name };
    let urls = old.peer_ur_ls.join(",");

    let removed = session.ask_or_exit(session.client.member_remove(old.id)).await?;
    session.print(&Reply::MemberRemove(old.id, removed.clone()))?;

    // The removed member stops. If it answered this request itself, it may be our only endpoint, so switch to the
    // remaining members.
    if removed.header.is_some_and(|header| header.member_id == old.id) {
        let remaining: Vec<String> = removed.members.into_iter().flat_map(|member| member.client_ur_ls).collect();
        session = session.at_any(&remaining)?;
    }

    match session.ask_or_exit(session.client.member_add(old.peer_ur_ls.clone(), old.is_learner)).await {
        Ok(added) => print_added(&session, name, &urls, &added),
        Err(exit) => {
            complain(&format!(
                "The member is removed. Unless `member list` shows its successor, finish with: \
                 member add {} --peer-urls={}",
                quote(name.as_bytes()),
                quote(urls.as_bytes())
            ));
            Err(exit)
        }
    }
}

/// Removes the members that `--from` names and `--to` does not.
pub(super) async fn shrink(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("member shrink takes no arguments, only --from and --to"));
    }

    let mut leaving = peers_flag(call, "from")?;
    let staying = peers_flag(call, "to")?;
    leaving.retain(|peer| staying.iter().all(|other| other.name != peer.name && other.url != peer.url));
    if leaving.is_empty() {
        return Ok(());
    }

    let session = Session::open(call).await?;
    let mut members = session.ask_or_exit(session.client.member_list(true)).await?.members;
    let is_leaving = |member: &Member| leaving.iter().any(|peer| member.peer_ur_ls.contains(&peer.url));

    // The cluster would refuse only the last removal, when all other members are gone.
    if members.iter().all(|member| member.is_learner || is_leaving(member)) {
        return Err(Exit::new(ERROR, "no voting member would stay, so none was removed: check --to"));
    }

    members.retain(is_leaving);
    remove_all(&session, members).await
}

/// Removes members in rounds, since the cluster may refuse to remove a running member until a stopped one is gone.
/// Fails after a round that removes none.
async fn remove_all(session: &Session, mut members: Vec<Member>) -> Result<(), Exit> {
    loop {
        let count_before = members.len();
        let mut last_refusal = None;

        for member in std::mem::take(&mut members) {
            match session.ask_or_exit(session.client.member_remove(member.id)).await {
                Ok(response) => session.print(&Reply::MemberRemove(member.id, response))?,
                Err(refusal) => {
                    last_refusal = Some(refusal);
                    members.push(member);
                }
            }
        }

        let Some(refusal) = last_refusal else { return Ok(()) };
        if members.len() == count_before {
            let remaining: Vec<String> = members.iter().map(describe).collect();
            complain(&format!("Still to be removed: {}. The command can be repeated.", remaining.join(", ")));
            return Err(refusal);
        }
    }
}

/// One `NAME=URL` of a flag.
struct Peer {
    name: String,
    url: String,
}

/// Reads a flag that has the form of `--initial-cluster`.
fn peers_flag(call: &Call, flag: &str) -> Result<Vec<Peer>, Exit> {
    let malformed = || bad_args(format!("--{flag} must name members as NAME=URL,NAME=URL"));

    let mut peers = Vec::new();
    for item in mechi_text::list(call.flags.text(flag)) {
        let (name, url) = item.split_once('=').ok_or_else(malformed)?;
        peers.push(Peer { name: name.trim().to_owned(), url: url.trim().to_owned() });
    }
    if peers.is_empty() {
        return Err(malformed());
    }

    for peer in &peers {
        check_url(&peer.url)?;
    }
    Ok(peers)
}

/// Prints a join token. The advice goes to standard error, so that a script gets the token alone.
pub(super) async fn token(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("member token takes no arguments"));
    }
    let ttl = i64::try_from(call.flags.duration("ttl").as_secs()).unwrap_or(i64::MAX);

    let session = Session::open(call).await?;
    let join = session.ask_or_exit(session.client.join_token(ttl)).await?;
    if session.printer.format == Format::Json {
        say_json(TokenJson { token: &join.token, peer_url: &join.peer_url, ttl });
        return Ok(());
    }

    say!("{}", join.token);
    let url = if join.peer_url.is_empty() { "<peer URL of a member with --ca-key-file>" } else { &join.peer_url };
    let lifetime = call.flags.printed("ttl");
    complain(&format!("Within {lifetime}, run on the new machine: mechi join {url} --token <this token>"));
    Ok(())
}

/// A token for `mechi join`, with `-w json`.
#[derive(serde::Serialize)]
struct TokenJson<'a> {
    token: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    peer_url: &'a str,
    ttl: i64,
}

pub(super) async fn update(call: &mut Call) -> Result<(), Exit> {
    let wanted = member_argument(call)?;
    if call.flags.text("peer-urls").is_empty() {
        return Err(bad_args("member peer urls not provided"));
    }
    let urls: Vec<String> = mechi_text::list(call.flags.text("peer-urls")).map(str::to_owned).collect();

    let session = Session::open(call).await?;
    check_urls(&urls)?;
    let id = resolve_id(&session, &wanted, bad_id).await?;
    let response = session.ask_or_exit(session.client.member_update(id, urls)).await?;
    session.print(&Reply::MemberUpdate(id, response))
}

pub(super) async fn list(call: &mut Call) -> Result<(), Exit> {
    let is_linearizable = !is_serializable(&call.flags)?;

    let session = Session::open(call).await?;
    let response = session.ask_or_exit(session.client.member_list(is_linearizable)).await?;
    session.print(&Reply::MemberList(response))
}

pub(super) async fn promote(call: &mut Call) -> Result<(), Exit> {
    let wanted = member_argument(call)?;

    let session = Session::open(call).await?;
    let id = resolve_id(&session, &wanted, bad_id).await?;
    let response = session.ask_or_exit(session.client.member_promote(id)).await?;
    session.print(&Reply::MemberPromote(id, response))
}

/// The only argument: a member's name or id.
fn member_argument(call: &Call) -> Result<String, Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("member ID is not provided"));
    }
    call.text(0)
}

fn bad_id(why: String) -> String {
    format!("bad member ID arg ({why}), expecting ID in Hex")
}

/// Resolves `wanted`, a member's name or id, to an id. When run as `etcdctl`, `bad_id_message` turns the parse error
/// for a malformed id into the command's message.
pub(super) async fn resolve_id(
    session: &Session,
    wanted: &str,
    bad_id_message: fn(String) -> String,
) -> Result<u64, Exit> {
    // A name such as `db1` is a hexadecimal number, too. Only a long number is certainly an id.
    let number = parse_uint(wanted, 16);
    if let Ok(id) = number
        && wanted.len() > HEX_NAME_CHARS_MAX
    {
        return Ok(id);
    }

    let members = session.ask_or_exit(session.client.member_list(false)).await?.members;
    let why = match find(&members, wanted) {
        Ok(member) => return Ok(member.id),
        Err(why) => why,
    };

    // If `find` failed although a member has this name, then several members matched.
    let is_ambiguous = members.iter().any(|member| has_name(member, wanted));
    if is_ambiguous {
        return Err(bad_args(why));
    }
    match number {
        // The server will say that this id is unknown.
        Ok(id) => Ok(id),
        Err(bad_number) if session.program.imitates_etcdctl() => Err(bad_args(bad_id_message(bad_number))),
        Err(_) => Err(bad_args(why)),
    }
}

/// The one member with this name or id.
fn find<'a>(members: &'a [Member], wanted: &str) -> Result<&'a Member, String> {
    let id = parse_uint(wanted, 16).ok();
    let found: Vec<&Member> =
        members.iter().filter(|member| Some(member.id) == id || has_name(member, wanted)).collect();

    match found.len() {
        0 => {
            let known: Vec<String> = members.iter().map(describe).collect();
            Err(format!("no member is called {wanted}; the cluster has {}", known.join(", ")))
        }
        1 => Ok(found[0]),
        count => Err(format!("{count} members are called {wanted}: give an ID")),
    }
}

/// Whether the member has this name. A member that has not started has none.
fn has_name(member: &Member, name: &str) -> bool {
    !name.is_empty() && member.name == name
}

fn describe(member: &Member) -> String {
    let name = if member.name.is_empty() { "an unstarted member" } else { &member.name };
    format!("{name} ({:x})", member.id)
}

fn check_urls(urls: &[String]) -> Result<(), Exit> {
    for url in urls {
        check_url(url.trim())?;
    }
    Ok(())
}

/// Refuses a URL that etcd's client refuses.
fn check_url(url: &str) -> Result<(), Exit> {
    let refuse = |why: &str| Err(Exit::new(ERROR, format!("{why}: {}", without_password(url))));

    let schemes = ["http://", "https://", "unix://", "unixs://"];
    let Some(rest) = schemes.iter().find_map(|scheme| url.strip_prefix(scheme)) else {
        return refuse("URL scheme must be http, https, unix, or unixs");
    };

    let (address, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    if !address.contains(':') {
        return refuse("URL address does not have the form \"host:port\"");
    }
    if !path.is_empty() {
        return refuse("URL must not contain a path");
    }
    Ok(())
}
