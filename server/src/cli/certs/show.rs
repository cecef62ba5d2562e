//! The output of `mechi certs`: what was made, and the flags that use it, ready to paste.

use super::Done;
use super::renewal::{Failed, Renewal, Valid};
use super::rotation::{RECREATE_ADVICE, Step, command};
use crate::tls::issue::host::Host;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::net::IpAddr;
use std::path::Path;

/// etcd's port for clients.
const CLIENT_PORT: u16 = 2379;

/// Text for people.
pub(super) fn text(done: &Done) -> String {
    match done {
        Done::Made { folder, until } => {
            let dir = mechi_text::quote::shell_word(&folder.display().to_string());
            format!(
                "{} has a CA for members and one for clients, valid until {}.\n\n\
                 Next, for each member and each client:\n\n  \
                 mechi certs --dir={dir} add-member m1 --hosts 10.0.0.1,m1.example.com\n  \
                 mechi certs --dir={dir} add-client root\n",
                folder.display(),
                date(*until),
            )
        }
        Done::Member { folder, name, hosts, until } => {
            let hosts: Vec<String> = hosts.iter().map(Host::to_string).collect();
            format!(
                "{} has the certificates of member {name} for {}, valid until {}.\n\n\
                 Start the member with https:// in all its URLs, and with these flags:\n\n{}\n\
                 On another machine the member needs a copy of this folder, in the same place, and of no other.\n",
                folder.display(),
                hosts.join(", "),
                date(*until),
                shell_lines(&member_flags(folder)),
            )
        }
        Done::Client { folder, name, until, members } => format!(
            "{} has the certificate of client {name}, valid until {}.\n\n\
             Flags for mechictl and etcdctl:\n\n{}\n\
             Flags for kube-apiserver:\n\n{}{}",
            folder.display(),
            date(*until),
            shell_lines(&client_flags(folder, members)),
            shell_lines(&apiserver_flags(folder, members)),
            if members.is_empty() {
                "\nBoth need the members' URLs, too: --endpoints and --etcd-servers.\n"
            } else {
                ""
            },
        ),
        Done::Renewed(renewal) if renewal.renewed.is_empty() => file_list(renewal, "renewed"),
        Done::Renewed(renewal) => {
            file_list(renewal, "renewed")
                + "\nCopy renewed files to the machines that use them. Keys are unchanged, and members read the files \
                   again without a restart.\n"
        }
        Done::Rotated { files, .. } if !files.failed.is_empty() => format!(
            "{}\nThe step is incomplete: correct the failed files, and run it again. If a certificate is unusable,\n\
             {RECREATE_ADVICE}.\n",
            file_list(files, "changed"),
        ),
        Done::Rotated { folder, step, files } => format!(
            "{}\nCopy each folder in members/ and clients/ to its machine. Members reload the files; restart the \
             clients\nthat do not, such as kube-apiserver.\n{}\n",
            file_list(files, "changed"),
            next_instructions(folder, *step),
        ),
    }
}

/// Tells the operator what to do after a step of a rotation.
fn next_instructions(folder: &Path, step: Step) -> String {
    let run = |name| format!("Only when ALL of them have the new files, run {}.", command(folder, name));
    match step {
        Step::Trust { .. } => run("issue"),
        Step::Issue => format!("A member with --ca-key-file also needs ca/next/members-ca.key.\n{}", run("retire")),
        Step::Retire => "A member with --ca-key-file does not start without the new key, now ca/members-ca.key.\n\
             That ends the rotation. A running member accepts the old CAs for ten more minutes; a restart ends that."
            .to_owned(),
    }
}

/// A line for each file; `verb` says what has happened to those that were replaced.
fn file_list(Renewal { renewed, kept, failed }: &Renewal, verb: &str) -> String {
    let mut text = String::new();
    for (what, certificates) in [(verb, renewed), ("kept", kept)] {
        for Valid { path, until } in certificates {
            text += &format!("{what:<9}{}  valid until {}\n", path.display(), date(*until));
        }
    }
    for Failed { path, reason } in failed {
        text += &format!("{:<9}{}  {reason}\n", "FAILED", path.display());
    }
    text
}

/// One JSON object for programs.
pub(super) fn json(done: &Done) -> String {
    let object = match done {
        Done::Made { folder, until } => json!({ "folder": shown(folder), "valid_until": time(*until) }),
        Done::Member { folder, name, hosts, until } => json!({
            "folder": shown(folder),
            "name": name,
            "hosts": hosts.iter().map(Host::to_string).collect::<Vec<_>>(),
            "valid_until": time(*until),
            "flags": { "member": member_flags(folder) },
        }),
        Done::Client { folder, name, until, members } => json!({
            "folder": shown(folder),
            "name": name,
            "valid_until": time(*until),
            "flags": {
                "mechictl": client_flags(folder, members),
                "kube-apiserver": apiserver_flags(folder, members),
            },
        }),
        Done::Renewed(files) | Done::Rotated { files, .. } => renewal_json(files),
    };
    format!("{object}\n")
}

fn renewal_json(renewal: &Renewal) -> Value {
    let valid = |file: &Valid| json!({ "file": shown(&file.path), "valid_until": time(file.until) });
    let failed = |file: &Failed| json!({ "file": shown(&file.path), "reason": file.reason });

    let renewed: Value = renewal.renewed.iter().map(valid).collect();
    let kept: Value = renewal.kept.iter().map(valid).collect();
    let failed: Value = renewal.failed.iter().map(failed).collect();
    json!({ "renewed": renewed, "kept": kept, "failed": failed })
}

/// The flags with which a member uses the files in its folder.
fn member_flags(folder: &Path) -> Vec<String> {
    let flag = |(name, file): (&str, &str)| format!("--{name}={}", shown(&folder.join(file)));
    let client_port_files = [
        ("cert-file", "server.crt"),
        ("key-file", "server.key"),
        ("trusted-ca-file", "clients-ca.crt"),
        ("client-cert-file", "gateway.crt"),
        ("client-key-file", "gateway.key"),
    ];
    let peer_port_files =
        [("peer-cert-file", "peer.crt"), ("peer-key-file", "peer.key"), ("peer-trusted-ca-file", "members-ca.crt")];

    let mut flags: Vec<String> = client_port_files.map(flag).into();
    flags.push("--client-cert-auth".to_owned());
    flags.extend(peer_port_files.map(flag));
    flags.push("--peer-client-cert-auth".to_owned());
    flags
}

fn client_flags(folder: &Path, members: &[Host]) -> Vec<String> {
    connection_flags("endpoints", ["cacert", "cert", "key"], folder, members)
}

fn apiserver_flags(folder: &Path, members: &[Host]) -> Vec<String> {
    connection_flags("etcd-servers", ["etcd-cafile", "etcd-certfile", "etcd-keyfile"], folder, members)
}

/// A client's flags. `urls_flag` takes the members' URLs, and `file_flags` take the CA, the certificate and the key.
fn connection_flags(urls_flag: &str, file_flags: [&str; 3], folder: &Path, members: &[Host]) -> Vec<String> {
    let url = |host: &Host| match host {
        Host::Address(IpAddr::V6(address)) => format!("https://[{address}]:{CLIENT_PORT}"),
        host => format!("https://{host}:{CLIENT_PORT}"),
    };

    let mut flags = Vec::new();
    if !members.is_empty() {
        flags.push(format!("--{urls_flag}={}", members.iter().map(url).collect::<Vec<_>>().join(",")));
    }
    for (name, file) in file_flags.into_iter().zip(["members-ca.crt", "client.crt", "client.key"]) {
        flags.push(format!("--{name}={}", shown(&folder.join(file))));
    }
    flags
}

/// Formats flags one per line, joined by the shell's line continuations.
fn shell_lines(flags: &[String]) -> String {
    let flags: Vec<String> = flags.iter().map(|flag| format!("  {}", mechi_text::quote::shell_word(flag))).collect();
    format!("{}\n", flags.join(" \\\n"))
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

/// Formats seconds since 1970 as RFC 3339.
fn time(seconds: u64) -> String {
    Timestamp::from_second(seconds.try_into().unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX).to_string()
}

fn date(seconds: u64) -> String {
    time(seconds).split('T').next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_can_be_pasted_into_a_shell() {
        let flags = ["--client-cert-auth".to_owned(), "--cert=/a folder/it's.crt".to_owned()];
        assert_eq!(shell_lines(&flags), "  --client-cert-auth \\\n  '--cert=/a folder/it'\\''s.crt'\n");
    }

    #[test]
    fn a_client_gets_one_url_of_each_member() {
        let hosts = ["10.0.0.1", "::1", "m3.example.com"].map(|host| host.parse::<Host>().unwrap());
        let flags = client_flags(Path::new("/c"), &hosts);
        assert_eq!(flags[0], "--endpoints=https://10.0.0.1:2379,https://[::1]:2379,https://m3.example.com:2379");
        assert_eq!(flags[1..], ["--cacert=/c/members-ca.crt", "--cert=/c/client.crt", "--key=/c/client.key"]);
    }
}
