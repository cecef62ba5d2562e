//! `-w table`: etcdctl's tables, right-aligned, with long texts wrapped at 30 characters.

use super::{Health, Reply, humanize};
use crate::limits::CELL_WIDTH_MAX;
use mechi_etcd::snapshot::Status;
use mechi_proto::etcdserverpb as pb;

/// Formats a reply; `None` if this kind of reply has no table form.
pub(super) fn print(reply: &Reply, is_terminal: bool) -> Option<String> {
    let table = if is_terminal { Table::for_terminal(reply)? } else { Table::of(reply)? };
    let widths = table.widths();

    let mut rule = String::new();
    for width in &widths {
        rule.push_str(&format!("+{}", "-".repeat(width + 2)));
    }
    rule.push_str("+\n");

    let mut out = rule.clone();
    write_titles(&table.titles, &widths, &mut out);
    out.push_str(&rule);
    for row in &table.rows {
        write_row(row, &widths, &mut out);
    }
    out.push_str(&rule);
    Some(out)
}

/// Writes the titles, centred and in capitals.
fn write_titles(titles: &[&str], widths: &[usize], out: &mut String) {
    for (title, &width) in titles.iter().zip(widths) {
        out.push_str(&format!("| {:^width$} ", title.to_uppercase()));
    }
    out.push_str("|\n");
}

/// Writes a row, in as many lines as its longest cell takes.
fn write_row(row: &[String], widths: &[usize], out: &mut String) {
    let cells: Vec<Vec<String>> = row.iter().map(|cell| wrap(cell)).collect();
    let height = cells.iter().map(Vec::len).max().unwrap_or(0);

    for line in 0..height {
        for (cell, &width) in cells.iter().zip(widths) {
            let text = cell.get(line).map_or("  ", String::as_str);
            out.push_str(&format!("| {text:>width$} "));
        }
        out.push_str("|\n");
    }
}

/// A reply as rows of text. Each row has a cell for each title.
pub(super) struct Table {
    pub(super) titles: Vec<&'static str>,
    pub(super) rows: Vec<Vec<String>>,
}

impl Table {
    /// Converts a reply into a table; `None` if this kind of reply has no table form.
    pub(super) fn of(reply: &Reply) -> Option<Self> {
        match reply {
            Reply::MemberList(response) => Some(Self::of_members(&response.members)),
            Reply::EndpointHealth(healths) => Some(Self::of_healths(healths)),
            Reply::EndpointStatus(statuses) => Some(Self::of_statuses(statuses)),
            Reply::EndpointHashKv(hashes) => Some(Self::of_hashes(hashes)),
            Reply::SnapshotStatus(status, imitates_etcdctl) => Some(Self::of_snapshot(status, *imitates_etcdctl)),
            _ => None,
        }
    }

    /// Like [`Table::of`], but adds the columns "in use" and "quota" to an endpoint's status, as etcdctl 3.7 does. Only
    /// terminals get them, since scripts expect the columns of etcdctl 3.5.
    pub(super) fn for_terminal(reply: &Reply) -> Option<Self> {
        let mut table = Self::of(reply)?;
        let Reply::EndpointStatus(statuses) = reply else { return Some(table) };

        let column = 1 + table.titles.iter().position(|title| *title == "db size").expect("a status has that column");
        table.titles.splice(column..column, ["in use", "quota"]);

        // etcd before 3.6 does not tell its quota.
        let size = |bytes: i64| if bytes > 0 { humanize::bytes(bytes.unsigned_abs()) } else { String::new() };
        for (row, (_, status)) in table.rows.iter_mut().zip(statuses) {
            row.splice(column..column, [size(status.db_size_in_use), size(status.db_size_quota)]);
        }
        Some(table)
    }

    fn of_members(members: &[pb::Member]) -> Self {
        let titles = vec!["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
        let row = |member: &pb::Member| {
            vec![
                format!("{:x}", member.id),
                if member.name.is_empty() { "unstarted".into() } else { "started".into() },
                member.name.clone(),
                member.peer_ur_ls.join(","),
                member.client_ur_ls.join(","),
                member.is_learner.to_string(),
            ]
        };
        Self { titles, rows: members.iter().map(row).collect() }
    }

    fn of_healths(healths: &[Health]) -> Self {
        let row = |health: &Health| {
            vec![health.endpoint.clone(), health.healthy.to_string(), health.took.clone(), health.error.clone()]
        };
        Self { titles: vec!["endpoint", "health", "took", "error"], rows: healths.iter().map(row).collect() }
    }

    fn of_statuses(statuses: &[(String, pb::StatusResponse)]) -> Self {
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

        let mut rows = Vec::new();
        for (endpoint, status) in statuses {
            let member_id = super::header(&status.header).member_id;
            rows.push(vec![
                endpoint.clone(),
                format!("{member_id:x}"),
                status.version.clone(),
                humanize::bytes(status.db_size.try_into().unwrap_or(0)),
                (status.leader == member_id).to_string(),
                status.is_learner.to_string(),
                status.raft_term.to_string(),
                status.raft_index.to_string(),
                status.raft_applied_index.to_string(),
                status.errors.join(", "),
            ]);
        }
        Self { titles, rows }
    }

    fn of_hashes(hashes: &[(String, pb::HashKvResponse)]) -> Self {
        let rows = hashes.iter().map(|(endpoint, response)| vec![endpoint.clone(), response.hash.to_string()]);
        Self { titles: vec!["endpoint", "hash"], rows: rows.collect() }
    }

    fn of_snapshot(status: &Status, imitates_etcdctl: bool) -> Self {
        // etcdctl 3.5 counts all entries of the database file, while mechictl counts only the keys.
        let key_count = if imitates_etcdctl { status.total_entries } else { status.total_keys };
        let mut titles = vec!["hash", "revision", "total keys", "total size"];
        let mut row = vec![
            format!("{:x}", status.hash),
            status.revision.to_string(),
            key_count.to_string(),
            humanize::bytes(status.total_bytes),
        ];

        if !imitates_etcdctl {
            titles.push("version");
            row.push(status.version.clone());
        }
        Self { titles, rows: vec![row] }
    }

    /// The width of each column, with wrapped cells.
    fn widths(&self) -> Vec<usize> {
        let mut widths: Vec<usize> = self.titles.iter().map(|title| width(title)).collect();
        for row in &self.rows {
            for (column_width, cell) in widths.iter_mut().zip(row) {
                let longest_line = wrap(cell).iter().map(|line| width(line)).max().unwrap_or(0);
                // A wrapped text gets the full width, even if all its lines are shorter.
                let cell_width = width(cell).min(CELL_WIDTH_MAX).max(longest_line);
                *column_width = cell_width.max(*column_width);
            }
        }
        widths
    }
}

fn width(text: &str) -> usize {
    text.chars().count()
}

/// The best way to wrap the rest of a text, starting at a given word.
#[derive(Clone, Copy)]
struct Wrapping {
    cost: usize,
    /// The index of the word that begins the second line.
    first_line_end: usize,
}

/// Wraps a text into lines of similar length: minimizes the sum of the squares of unused characters.
fn wrap(text: &str) -> Vec<String> {
    let words: Vec<&str> = text.split([' ', '\n']).collect();
    let longest_word = words.iter().map(|word| width(word)).max().unwrap_or(0);
    let limit = width(text).min(CELL_WIDTH_MAX).max(longest_word);
    let length = |from: usize, to: usize| words[from..to].iter().map(|word| width(word) + 1).sum::<usize>() - 1;

    // `best[from]` is the best wrapping of `words[from..]`. It depends on the later entries, so fill them in backwards.
    // Unused space in the last line costs nothing.
    let mut best = vec![Wrapping { cost: 0, first_line_end: words.len() }; words.len() + 1];
    for from in (0..words.len()).rev() {
        if length(from, words.len()) <= limit {
            continue;
        }

        let ends = (from + 1..words.len()).filter(|&to| to == from + 1 || length(from, to) <= limit);
        let ending_at = |to: usize| {
            let cost = limit.abs_diff(length(from, to)).pow(2) + best[to].cost;
            Wrapping { cost, first_line_end: to }
        };
        best[from] = ends.map(ending_at).min_by_key(|wrapping| wrapping.cost).expect("a word at least");
    }

    let mut lines = Vec::new();
    let mut from = 0;
    while from < words.len() {
        let to = best[from].first_line_end;
        lines.push(words[from..to].join(" "));
        from = to;
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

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
