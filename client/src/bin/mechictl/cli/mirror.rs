//! The flags of `make-mirror`.

use super::command::{Action, Command};
use super::flags::{Flag, Kind, bytes, number, switch, text};

pub(super) static MAKE_MIRROR: Command = Command::new(
    "make-mirror",
    "make-mirror [options] <destination>",
    "Makes a mirror at the destination etcd cluster",
    Action::MakeMirror,
)
.flags(&[
    bytes("prefix", "", "Key-value prefix to mirror"),
    bytes("dest-prefix", "", "destination prefix to mirror a prefix to a different prefix in the destination cluster"),
    number("rev", 0, "Copy only the changes from this revision on, and not the present keys"),
    number("max-txn-ops", 128, "The most operations in one transaction at the destination"),
    switch("no-dest-prefix", "mirror key-values to the root of the destination cluster"),
    bytes("dest-cert", "", "Identify secure client using this TLS certificate file for the destination cluster"),
    bytes("dest-key", "", "Identify secure client using this TLS key file"),
    bytes("dest-cacert", "", "Verify certificates of TLS enabled secure servers using this CA bundle"),
    Flag::new("dest-insecure-transport", Kind::Bool(true), "Disable transport security for client connections"),
    text("dest-user", "", "Destination username[:password] for authentication (prompt if password is not supplied)"),
    text(
        "dest-password",
        "",
        "Destination password for authentication (if this option is used, --user option shouldn't include password)",
    ),
]);
