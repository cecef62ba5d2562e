//! `-w table`: etcdctl's tables, right-aligned, with long texts wrapped at 30 characters.

use super::{Reply, humanize};
use crate::limits::CELL_WIDTH_MAX;
use std::fmt::Write;

/// Formats a reply; `None` if it has no rows.
pub(super) fn print(reply: &Reply, is_terminal: bool) -> Option<String> {
    let (header, rows) = if is_terminal { rows_for_terminal(reply) } else { rows(reply) }?;
    let header: Vec<String> = header.iter().map(|title| title.to_uppercase()).collect();
    let mut widths: Vec<usize> = header.iter().map(|title| width(title)).collect();
    for (n, cell) in rows.iter().flat_map(|row| row.iter().enumerate()) {
        // A wrapped text gets the full width, even if all its lines are shorter.
        let whole = width(cell).min(CELL_WIDTH_MAX);
        widths[n] = wrap(cell).iter().map(|line| width(line)).chain([widths[n], whole]).max().expect("two at least");
    }
    let rows = rows.iter().map(|row| row.iter().map(|cell| wrap(cell)).collect::<Vec<_>>());
    let rule = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect::<String>() + "+\n";
    let mut out = rule.clone();
    for (title, width) in header.iter().zip(&widths) {
        let gap = width - self::width(title);
        let left = gap / 2;
        write!(out, "| {}{title}{} ", " ".repeat(left), " ".repeat(gap - left)).expect("a string takes all writes");
    }
    out.push_str("|\n");
    out.push_str(&rule);
    for row in rows {
        let height = row.iter().map(Vec::len).max().unwrap_or(0);
        for n in 0..height {
            for (cell, width) in row.iter().zip(&widths) {
                let text = cell.get(n).map_or("  ", String::as_str);
                let gap = width.saturating_sub(self::width(text));
                write!(out, "| {}{text} ", " ".repeat(gap)).expect("a string takes all writes");
            }
            out.push_str("|\n");
        }
    }
    Some(out + &rule)
}

/// Like [`rows`], with the use of the quota as in etcdctl 3.7. Scripts keep the columns of etcdctl 3.5.
pub(super) fn rows_for_terminal(reply: &Reply) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
    let (mut titles, mut rows) = rows(reply)?;

    if let Reply::EndpointStatus(all) = reply {
        let column = 1 + titles.iter().position(|title| *title == "db size").expect("a status has that column");
        titles.splice(column..column, ["in use", "quota"]);

        // etcd before 3.6 does not tell its quota.
        let size = |bytes: i64| if bytes > 0 { humanize::bytes(bytes.unsigned_abs()) } else { String::new() };
        for (row, (_, status)) in rows.iter_mut().zip(all) {
            row.splice(column..column, [size(status.db_size_in_use), size(status.db_size_quota)]);
        }
    }
    Some((titles, rows))
}

/// The titles and rows of a reply.
pub(super) fn rows(reply: &Reply) -> Option<(Vec<&'static str>, Vec<Vec<String>>)> {
    match reply {
        Reply::MemberList(r) => {
            let titles = vec!["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
            let row = |member: &mechi_proto::etcdserverpb::Member| {
                vec![
                    format!("{:x}", member.id),
                    if member.name.is_empty() { "unstarted".into() } else { "started".into() },
                    member.name.clone(),
                    member.peer_ur_ls.join(","),
                    member.client_ur_ls.join(","),
                    member.is_learner.to_string(),
                ]
            };
            Some((titles, r.members.iter().map(row).collect()))
        }
        Reply::EndpointHealth(healths) => {
            let row =
                |h: &super::Health| vec![h.endpoint.clone(), h.healthy.to_string(), h.took.clone(), h.error.clone()];
            Some((vec!["endpoint", "health", "took", "error"], healths.iter().map(row).collect()))
        }
        Reply::EndpointStatus(all) => {
            let titles = vec![
                "endpoint",
                "ID",
                "version",
                "db size",
                "is leader",
                "is learner",
                "raft term",
                "raft index",
                "raft applied index",
                "errors",
            ];
            let row = |(endpoint, r): &(String, mechi_proto::etcdserverpb::StatusResponse)| {
                let member = super::header(&r.header).member_id;
                vec![
                    endpoint.clone(),
                    format!("{member:x}"),
                    r.version.clone(),
                    humanize::bytes(r.db_size.try_into().unwrap_or(0)),
                    (r.leader == member).to_string(),
                    r.is_learner.to_string(),
                    r.raft_term.to_string(),
                    r.raft_index.to_string(),
                    r.raft_applied_index.to_string(),
                    r.errors.join(", "),
                ]
            };
            Some((titles, all.iter().map(row).collect()))
        }
        Reply::EndpointHashKv(all) => {
            let row = |(endpoint, r): &(String, mechi_proto::etcdserverpb::HashKvResponse)| {
                vec![endpoint.clone(), r.hash.to_string()]
            };
            Some((vec!["endpoint", "hash"], all.iter().map(row).collect()))
        }
        Reply::SnapshotStatus(status, is_old) => {
            let keys = if *is_old { status.total_entries } else { status.total_keys };
            let mut titles = vec!["hash", "revision", "total keys", "total size", "version"];
            let mut row = vec![
                format!("{:x}", status.hash),
                status.revision.to_string(),
                keys.to_string(),
                humanize::bytes(status.total_bytes),
                status.version.clone(),
            ];
            if *is_old {
                titles.pop();
                row.pop();
            }
            Some((titles, vec![row]))
        }
        _ => None,
    }
}

fn width(text: &str) -> usize {
    text.chars().count()
}

/// Wraps a text into lines of similar length: minimizes the sum of the squares of unused characters.
fn wrap(text: &str) -> Vec<String> {
    let words: Vec<&str> = text.split([' ', '\n']).collect();
    let longest = words.iter().map(|word| width(word)).max().unwrap_or(0);
    let limit = width(text).min(CELL_WIDTH_MAX).max(longest);
    let length = |from: usize, to: usize| words[from..to].iter().map(|word| width(word) + 1).sum::<usize>() - 1;
    // best[i]: the minimal cost of the lines from word i on, and the end of the first of them.
    let mut best = vec![(0, words.len()); words.len() + 1];
    for from in (0..words.len()).rev() {
        if length(from, words.len()) > limit {
            let ends = (from + 1..words.len()).filter(|&to| to == from + 1 || length(from, to) <= limit);
            let cost = |to: usize| (limit.abs_diff(length(from, to)).pow(2) + best[to].0, to);
            best[from] = ends.map(cost).min_by_key(|&(cost, _)| cost).expect("a word at least");
        }
    }
    let mut lines = Vec::new();
    let mut from = 0;
    while from < words.len() {
        let to = best[from].1;
        lines.push(words[from..to].join(" "));
        from = to;
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::printers::Health;

    #[test]
    fn long_cells_are_wrapped_into_even_lines() {
        assert_eq!(wrap("short"), ["short"]);
        assert_eq!(wrap(""), [""]);
        assert_eq!(
            wrap("http://a-very-long-address-without-spaces:2379"),
            ["http://a-very-long-address-without-spaces:2379"]
        );
        assert_eq!(
            wrap("one two three four five six seven eight nine"),
            ["one two three four five six", "seven eight nine"]
        );
    }

    #[test]
    fn a_table_has_borders_and_is_aligned_to_the_right() {
        let health = |endpoint: &str, error: &str| Health {
            endpoint: endpoint.into(),
            healthy: error.is_empty(),
            took: "1ms".into(),
            error: error.into(),
        };
        let reply = Reply::EndpointHealth(vec![health("a:1", ""), health("b:22", "context deadline exceeded")]);
        let want = "\
+----------+--------+------+---------------------------+
| ENDPOINT | HEALTH | TOOK |           ERROR           |
+----------+--------+------+---------------------------+
|      a:1 |   true |  1ms |                           |
|     b:22 |  false |  1ms | context deadline exceeded |
+----------+--------+------+---------------------------+
";
        assert_eq!(print(&reply, false).expect("has rows"), want);
    }

    #[test]
    fn only_a_terminal_gets_the_column_of_the_quota() {
        let status = mechi_client::pb::StatusResponse { db_size_quota: 2_000_000, ..Default::default() };
        let reply = Reply::EndpointStatus(vec![("a:1".into(), status)]);

        let on_terminal = print(&reply, true).expect("has rows");
        assert!(on_terminal.contains("DB SIZE | IN USE | QUOTA ") && on_terminal.contains("2.0 MB"), "{on_terminal}");
        assert!(!print(&reply, false).expect("has rows").contains("QUOTA"));
    }

    #[test]
    fn a_wrapped_cell_makes_its_row_higher() {
        let error = "rpc error: code = Unavailable desc = transport is closing";
        let health = Health { endpoint: "a".into(), healthy: false, took: String::new(), error: error.into() };
        let printed = print(&Reply::EndpointHealth(vec![health]), false).expect("has rows");
        let rows: Vec<&str> = printed.lines().skip(3).take(2).collect();
        let want = [
            "|        a |  false |      |  rpc error: code = Unavailable |",
            "|          |        |      |    desc = transport is closing |",
        ];
        assert_eq!(rows, want);
    }
}
