//! `member`: lists and changes members.

use super::get::is_serializable;
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::go::json::Object;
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
        many => {
            let texts = many.iter().map(|word| String::from_utf8_lossy(word));
            let hints: String = texts
                .filter(|text| text.to_lowercase().starts_with("http"))
                .map(|text| format!(", did you mean --peer-urls={text}"))
                .collect();
            return Err(bad_args(format!("too many arguments{hints}")));
        }
    };
    let given = call.flags.text("peer-urls").to_owned();
    if mechi_text::list(&given).next().is_none() {
        return Err(bad_args("member peer urls not provided"));
    }
    let urls: Vec<String> = mechi_text::list(&given).map(str::to_owned).collect();
    let session = Session::open(call).await?;
    check_urls(&urls)?;
    let response = session.done(session.client.member_add(urls, call.flags.on("learner"))).await?;
    session.print(&Reply::MemberAdd(response.clone()))?;
    if session.printer.format == Format::Simple {
        say!("{}", hint(&name, &given, &response));
    }
    Ok(())
}

/// Prints the environment variables for the new member.
fn hint(name: &str, urls: &str, response: &MemberAddResponse) -> String {
    let id = response.member.as_ref().map(|member| member.id);
    let mut cluster = Vec::new();
    for member in &response.members {
        let name = if Some(member.id) == id { name } else { &member.name };
        cluster.extend(member.peer_ur_ls.iter().map(|url| format!("{name}={url}")));
    }
    let [name, cluster, urls] = [name, &cluster.join(","), urls].map(|text| quote(text.as_bytes()));
    format!(
        "\nETCD_NAME={name}\nETCD_INITIAL_CLUSTER={cluster}\nETCD_INITIAL_ADVERTISE_PEER_URLS={urls}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\""
    )
}

pub(super) async fn remove(call: &mut Call) -> Result<(), Exit> {
    let wanted = argument(call)?;
    let session = Session::open(call).await?;
    let id = id(&session, &wanted, bad_id).await?;
    let response = session.done(session.client.member_remove(id)).await?;
    session.print(&Reply::MemberRemove(id, response))
}

/// Removes a member, and adds one with the same peer URLs.
pub(super) async fn replace(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("member replace needs the name or the ID of one member"));
    }
    let wanted = call.text(0)?;
    let session = Session::open(call).await?;
    let members = session.done(session.client.member_list(true)).await?.members;
    let old = find(&members, &wanted).map_err(|why| Exit::new(ERROR, why))?;
    let (name, urls) = (if old.name.is_empty() { &wanted } else { &old.name }, old.peer_ur_ls.clone());
    let removed = session.done(session.client.member_remove(old.id)).await?;
    session.print(&Reply::MemberRemove(old.id, removed.clone()))?;
    // The removed member stops, and it may be the only endpoint.
    let is_gone = removed.header.is_some_and(|header| header.member_id == old.id);
    let rest: Vec<String> = removed.members.into_iter().flat_map(|member| member.client_ur_ls).collect();
    let session = if is_gone { session.at_any(&rest)? } else { session };
    let added = session.done(session.client.member_add(urls.clone(), old.is_learner)).await.inspect_err(|_| {
        complain(&format!(
            "The member is removed. Unless `member list` shows its successor, finish with: member add {} --peer-urls={}",
            quote(name.as_bytes()),
            quote(urls.join(",").as_bytes())
        ));
    })?;
    session.print(&Reply::MemberAdd(added.clone()))?;
    if session.printer.format == Format::Simple {
        say!("{}", hint(name, &urls.join(","), &added));
    }
    Ok(())
}

/// Removes the members that `--from` names and `--to` does not.
pub(super) async fn shrink(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("member shrink takes no arguments, only --from and --to"));
    }
    let (mut leaving, staying) = (named_urls(call, "from")?, named_urls(call, "to")?);
    leaving.retain(|(name, url)| staying.iter().all(|(other_name, other_url)| other_name != name && other_url != url));
    if leaving.is_empty() {
        return Ok(());
    }
    let session = Session::open(call).await?;
    let mut members = session.done(session.client.member_list(true)).await?.members;
    members.retain(|member| leaving.iter().any(|(_, url)| member.peer_ur_ls.contains(url)));
    // The cluster may refuse to remove a running member until a stopped one is gone.
    while !members.is_empty() {
        let (count, mut refusal) = (members.len(), None);
        for member in std::mem::take(&mut members) {
            match session.done(session.client.member_remove(member.id)).await {
                Ok(response) => session.print(&Reply::MemberRemove(member.id, response))?,
                Err(error) => {
                    refusal = Some(error);
                    members.push(member);
                }
            }
        }
        if let Some(refusal) = refusal.filter(|_| members.len() == count) {
            return Err(refusal);
        }
    }
    Ok(())
}

/// The names and peer URLs in a flag that has the form of `--initial-cluster`.
fn named_urls(call: &Call, flag: &str) -> Result<Vec<(String, String)>, Exit> {
    let pair = |item: &str| item.split_once('=').map(|(name, url)| (name.trim().to_owned(), url.trim().to_owned()));
    let pairs = mechi_text::list(call.flags.text(flag)).map(pair).collect::<Option<Vec<_>>>();
    let pairs = pairs.filter(|pairs| !pairs.is_empty());
    let pairs = pairs.ok_or_else(|| bad_args(format!("--{flag} must name members as NAME=URL,NAME=URL")))?;
    check_urls(&pairs.iter().map(|(_, url)| url.clone()).collect::<Vec<_>>())?;
    Ok(pairs)
}

/// Prints a join token. The advice goes to standard error, so that a script gets the token alone.
pub(super) async fn token(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("member token takes no arguments"));
    }
    let ttl = i64::try_from(call.flags.duration("ttl").as_secs()).unwrap_or(i64::MAX);
    let session = Session::open(call).await?;
    let made = session.done(session.client.join_token(ttl)).await?;
    if session.printer.format == Format::Json {
        say_json(Object::new().text("token", &made.token).text("peer_url", &made.peer_url).raw("ttl", ttl).end());
        return Ok(());
    }
    say!("{}", made.token);
    let url = if made.peer_url.is_empty() { "<peer URL of a member with --ca-key-file>" } else { &made.peer_url };
    complain(&format!(
        "Within {}, run on the new machine: mechi join {url} --token <this token>",
        call.flags.printed("ttl")
    ));
    Ok(())
}

pub(super) async fn update(call: &mut Call) -> Result<(), Exit> {
    let wanted = argument(call)?;
    if call.flags.text("peer-urls").is_empty() {
        return Err(bad_args("member peer urls not provided"));
    }
    let urls: Vec<String> = mechi_text::list(call.flags.text("peer-urls")).map(str::to_owned).collect();
    let session = Session::open(call).await?;
    check_urls(&urls)?;
    let id = id(&session, &wanted, bad_id).await?;
    let response = session.done(session.client.member_update(id, urls)).await?;
    session.print(&Reply::MemberUpdate(id, response))
}

pub(super) async fn list(call: &mut Call) -> Result<(), Exit> {
    let is_linearizable = !is_serializable(&call.flags)?;
    let session = Session::open(call).await?;
    let response = session.done(session.client.member_list(is_linearizable)).await?;
    session.print(&Reply::MemberList(response))
}

pub(super) async fn promote(call: &mut Call) -> Result<(), Exit> {
    let wanted = argument(call)?;
    let session = Session::open(call).await?;
    let id = id(&session, &wanted, bad_id).await?;
    let response = session.done(session.client.member_promote(id)).await?;
    session.print(&Reply::MemberPromote(id, response))
}

fn argument(call: &Call) -> Result<String, Exit> {
    if call.args().len() != 1 {
        return Err(bad_args("member ID is not provided"));
    }
    call.text(0)
}

fn bad_id(why: String) -> String {
    format!("bad member ID arg ({why}), expecting ID in Hex")
}

/// The id that `wanted` is, or that of the member with this name. `as_etcdctl` words etcdctl's error for a bad number.
pub(super) async fn id(session: &Session, wanted: &str, as_etcdctl: fn(String) -> String) -> Result<u64, Exit> {
    let number = parse_uint(wanted, 16);
    // A name such as `db1` is a number, too.
    if let Ok(id) = number
        && wanted.len() > HEX_NAME_CHARS_MAX
    {
        return Ok(id);
    }
    let members = session.done(session.client.member_list(false)).await?.members;
    match (find(&members, wanted), number) {
        (Ok(member), _) => Ok(member.id),
        (Err(why), _) if members.iter().any(|member| !wanted.is_empty() && member.name == wanted) => Err(bad_args(why)),
        // The server says that it is unknown.
        (Err(_), Ok(id)) => Ok(id),
        (Err(_), Err(why)) if session.program.is_etcdctl() => Err(bad_args(as_etcdctl(why))),
        (Err(why), Err(_)) => Err(bad_args(why)),
    }
}

/// The one member with this name or id. A member that has not started has no name.
fn find<'a>(members: &'a [Member], wanted: &str) -> Result<&'a Member, String> {
    let id = parse_uint(wanted, 16).ok();
    let is_meant = |member: &&Member| Some(member.id) == id || (!wanted.is_empty() && member.name == wanted);
    match members.iter().filter(is_meant).collect::<Vec<_>>()[..] {
        [member] => Ok(member),
        [] => {
            let name = |member: &'a Member| if member.name.is_empty() { "an unstarted member" } else { &member.name };
            let known: Vec<_> = members.iter().map(|member| format!("{} ({:x})", name(member), member.id)).collect();
            Err(format!("no member is called {wanted}; the cluster has {}", known.join(", ")))
        }
        ref many => Err(format!("{} members are called {wanted}: give an ID", many.len())),
    }
}

/// Refuses URLs that etcd's client refuses.
fn check_urls(urls: &[String]) -> Result<(), Exit> {
    for url in urls.iter().map(|url| url.trim()) {
        let scheme = ["http://", "https://", "unix://", "unixs://"].iter().find_map(|scheme| url.strip_prefix(scheme));
        let why = match scheme {
            None => "URL scheme must be http, https, unix, or unixs:",
            Some(rest) => {
                let (host, path) = rest.find('/').map_or((rest, ""), |at| rest.split_at(at));
                match host.rsplit_once(':') {
                    Some(_) if path.is_empty() => continue,
                    Some(_) => "URL must not contain a path:",
                    None => "URL address does not have the form \"host:port\":",
                }
            }
        };
        return Err(Exit::new(ERROR, format!("{why} {}", without_password(url))));
    }
    Ok(())
}
