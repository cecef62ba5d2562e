//! etcd's feature gates: which are on.

use super::flags::Flags;
use super::table::{Effect, GATES};
use super::value::parse_bool;
use std::collections::BTreeMap;

/// The only gate that has an effect: connections to other members leave from the advertised peer address.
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
/// - Errors: etcd's words.
pub fn features(flags: &Flags) -> Result<BTreeMap<&'static str, bool>, String> {
    let mut features: BTreeMap<_, _> = GATES.iter().map(|(name, _, default)| (*name, *default)).collect();
    for (flag, _, value) in flags.changed() {
        if let Effect::Gate(gate) = flag.effect {
            features.insert(gate, parse_bool(value) == Some(true));
        }
    }
    let mut chosen = Vec::new();
    for pair in flags.get("feature-gates").split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let (name, value) =
            pair.split_once('=').ok_or_else(|| format!("missing bool value for feature gate {pair}"))?;
        let (name, value) = (name.trim(), value.trim());
        let on = parse_bool(value).ok_or_else(|| {
            format!("invalid value of {name}={value}, err: strconv.ParseBool: parsing {value:?}: invalid syntax")
        })?;
        if let Some((known, _, _)) = GATES.iter().find(|(known, _, _)| *known == name) {
            chosen.push((*known, on));
        }
    }
    // Apply `AllAlpha` and `AllBeta` first, so that an individual gate overrides them.
    for (all, stage) in [("AllAlpha", "ALPHA"), ("AllBeta", "BETA")] {
        if let Some((_, on)) = chosen.iter().find(|(name, _)| *name == all) {
            let of_stage = GATES.iter().filter(|(_, its, _)| *its == stage);
            features.extend(of_stage.map(|(name, _, _)| (*name, *on)));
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
