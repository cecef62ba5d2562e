//! Determines which of etcd's feature gates are enabled.

use super::flags::{Changed, Flags};
use super::table::{Effect, GATES};
use super::value::parse_bool;
use std::collections::BTreeMap;

/// The only gate that has an effect: connections to other members use the advertised peer address as their source
/// address.
pub const LOCAL_ADDRESS: &str = "SetMemberLocalAddr";

/// Whether a value of `--feature-gates` names a gate without an effect.
pub fn names_inert(value: &str) -> bool {
    value.split(',').filter_map(|pair| pair.split_once('=')).any(|(name, _)| name.trim() != LOCAL_ADDRESS)
}

/// The gates in a value of `--feature-gates` that this version does not know, such as those of a later etcd.
pub fn unknown(value: &str) -> impl Iterator<Item = &str> {
    let names = value.split(',').filter_map(|pair| Some(pair.split_once('=')?.0.trim()));
    names.filter(|name| GATES.iter().all(|(known, _, _)| known != name))
}

/// Reads `--feature-gates` and the older flags that stand for a gate.
///
/// Each source overrides those before it: the defaults, the older flags, `AllAlpha` and `AllBeta`, and single gates.
///
/// # Errors
///
/// A malformed pair or an invalid combination, in etcd's words.
pub fn features(flags: &Flags) -> Result<BTreeMap<&'static str, bool>, String> {
    let mut features: BTreeMap<_, _> = GATES.iter().map(|(name, _, default)| (*name, *default)).collect();
    for Changed { flag, value, .. } in flags.changed() {
        if let Effect::Gate(gate) = flag.effect {
            features.insert(gate, parse_bool(value) == Some(true));
        }
    }

    let chosen = parse_known(flags.get("feature-gates"))?;
    for (all, stage) in [("AllAlpha", "ALPHA"), ("AllBeta", "BETA")] {
        if let Some((_, is_on)) = chosen.iter().find(|(name, _)| *name == all) {
            let of_stage = GATES.iter().filter(|(_, gate_stage, _)| *gate_stage == stage);
            features.extend(of_stage.map(|(name, _, _)| (*name, *is_on)));
        }
    }
    features.extend(chosen);

    if features["LeaseCheckpointPersist"] && !features["LeaseCheckpoint"] {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".into()
        );
    }
    Ok(features)
}

/// Reads `name=bool,name=bool`, and leaves out the gates that this version does not know.
fn parse_known(text: &str) -> Result<Vec<(&'static str, bool)>, String> {
    let mut gates = Vec::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let Some((name, value)) = pair.split_once('=') else {
            return Err(format!("missing bool value for feature gate {pair}"));
        };
        let name = name.trim();
        let value = value.trim();

        let is_on = parse_bool(value).ok_or_else(|| {
            format!("invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax")
        })?;
        if let Some((known, _, _)) = GATES.iter().find(|(known, _, _)| *known == name) {
            gates.push((*known, is_on));
        }
    }
    Ok(gates)
}
