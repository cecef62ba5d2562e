//! The arguments of `mechi certs`.

use super::days;
use super::rotation::Step;
use crate::limits::CERTIFICATE_NAME_CHARS_MAX;
use crate::tls::issue::host::Host;
use clap::{Parser, Subcommand, ValueEnum};
use std::path::PathBuf;

const EXAMPLES: &str = "\
Keep the directory on a machine that only administrators use: the keys in ca/ can issue certificates for any member and user.

Examples:
  mechi certs init
  mechi certs add-member m1 --hosts 10.0.0.1,m1.example.com
  mechi certs add-client root
  mechi certs renew";

/// Make, renew and rotate the TLS certificates of members and clients
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(bin_name = "mechi certs", no_binary_name = true, after_help = EXAMPLES)]
pub(in crate::cli) struct Arguments {
    /// What to do.
    #[command(subcommand)]
    pub(super) command: Command,
    /// Directory with all certificates
    #[arg(long, global = true, default_value = "certs")]
    pub(super) dir: PathBuf,
    /// Output format
    #[arg(
        short,
        long,
        short_alias = 'w',
        alias = "write-out",
        global = true,
        value_name = "FORMAT",
        default_value = "simple"
    )]
    pub(super) output: Form,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq, Subcommand)]
pub(super) enum Command {
    /// Create the directory with two CAs: one signs the certificates of members, one those of clients
    Init {
        /// Validity of the CAs, in days
        #[arg(long, value_name = "N", default_value_t = 3650, value_parser = days())]
        days: u32,
    },
    /// Issue the certificates of a member
    AddMember {
        /// The member's name, as in --name
        #[arg(value_parser = parse_name)]
        name: String,
        /// Host names and addresses by which clients and other members reach it; those of loopback are added
        #[arg(long, required = true, value_name = "HOST,...", value_delimiter = ',')]
        hosts: Vec<Host>,
        /// Validity of the certificates, in days
        #[arg(long, value_name = "N", default_value_t = 365, value_parser = days())]
        days: u32,
    },
    /// Issue the certificate of a client
    AddClient {
        /// The user as whom the client acts, if the cluster has users
        #[arg(value_parser = parse_name)]
        name: String,
        /// Validity of the certificate, in days
        #[arg(long, value_name = "N", default_value_t = 365, value_parser = days())]
        days: u32,
    },
    /// Renew the certificates that expire soon, with the same validity and keys
    Renew {
        /// Renew all
        #[arg(long)]
        all: bool,
        /// Renew those that expire within this many days
        #[arg(long, value_name = "N", default_value_t = 30, value_parser = days(), conflicts_with = "all")]
        within: u32,
    },
    /// Replace both CAs and all certificates in three steps; deploy the files to all machines after each
    #[command(subcommand)]
    Rotate(Step),
}

/// The form of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Form {
    /// Text.
    Simple,
    /// One JSON object.
    Json,
}

/// Parses the name of a member or client. It must be valid both as a folder name and as a certificate's common name.
fn parse_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('.') || text.contains(|c: char| c == '/' || c.is_control()) {
        return Err("it must not be empty, begin with a dot, or contain a slash or a control character".to_owned());
    }
    if text.chars().count() > CERTIFICATE_NAME_CHARS_MAX {
        return Err(format!("a certificate's name has at most {CERTIFICATE_NAME_CHARS_MAX} characters"));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Arguments, String> {
        Arguments::try_parse_from(line.split(' ')).map_err(|error| error.to_string())
    }

    #[test]
    fn arguments_are_read_with_their_defaults() {
        let given = parse("add-member m1 --hosts 10.0.0.1,[::1],*.example.com -o json --dir /d").unwrap();
        let address = |text: &str| Host::Address(text.parse().unwrap());
        let hosts = vec![address("10.0.0.1"), address("::1"), Host::Name("*.example.com".to_owned())];
        let command = Command::AddMember { name: "m1".to_owned(), hosts, days: 365 };
        assert_eq!(given, Arguments { command, dir: "/d".into(), output: Form::Json });
        let given = parse("renew").unwrap();
        let command = Command::Renew { all: false, within: 30 };
        assert_eq!(given, Arguments { command, dir: "certs".into(), output: Form::Simple });
    }

    #[test]
    fn invalid_arguments_are_refused_with_a_reason() {
        for (line, reason) in [
            ("add-member m1", "--hosts <HOST,...>"),
            ("add-member m1 --hosts https://10.0.0.1:2379", "without scheme and port"),
            ("add-member m1 --hosts 10.0.0.1:2379", "without scheme and port"),
            ("add-member ../m1 --hosts a", "it must not be empty, begin with a dot"),
            ("add-client a/b", "contain a slash"),
            ("init --days 0", "0 is not in 1..=36500"),
            ("renew --all --within 3", "'--all' cannot be used with '--within <N>'"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(reason), "{line}: {error}");
        }
        assert!(parse_name(&"n".repeat(65)).is_err());
    }
}
