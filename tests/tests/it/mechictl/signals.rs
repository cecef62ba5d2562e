//! `lock` and `elect` catch signals in order to leave their queue. A signal must end them even if no member answers.

use mechi_harness::oracle;
use mechi_harness::port::Port;
use mechi_harness::process::Server;
use mechi_harness::wait;

const SIGTERM: i32 = 15;

/// Each command, with the key that it prints once it is first in its queue.
const COMMANDS: [(&str, &str); 2] = [("lock door", "door/"), ("elect chair me", "chair/")];

fn spawn_mechictl(endpoint: &str, line: &str) -> Server {
    let words = ["--endpoints", endpoint].into_iter().chain(line.split(' '));

    let mut mechictl = Server::mechi(&[]);
    mechictl.program = Some(oracle::mechictl());
    mechictl.command_line = Some(words.map(str::to_owned).collect());
    mechictl.spawn_only().expect("mechictl starts");
    mechictl
}

#[test]
fn a_signal_ends_a_candidate_that_has_reached_no_member() {
    let closed = Port::keep();
    let endpoint = format!("127.0.0.1:{closed}");

    for (line, _) in COMMANDS {
        let mechictl = spawn_mechictl(&endpoint, line);
        mechictl.log_with("cannot connect");

        mechictl.signal(SIGTERM).expect("it still runs");
        mechictl.fails_with("context canceled");
    }
}

#[test]
fn a_further_signal_ends_a_holder_that_cannot_leave() {
    let member = Server::mechi(&[]).started();

    for (line, key) in COMMANDS {
        let mechictl = spawn_mechictl(&member.endpoint(), line);
        mechictl.log_with(key);
        member.freeze().expect("the member runs");

        wait::blocking("the signals have ended mechictl", || mechictl.signal(SIGTERM).is_err());
        mechictl.fails_with("may stay until its lease expires");
        member.thaw().expect("the member runs");
    }
}
