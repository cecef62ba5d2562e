//! Runs every scenario of the controller library and the control plane with the smallest sizes on one member of Mechi.
//! Every figure must be there; its value does not matter.

use mechi_benches::control::scenario::{self, Setting};
use mechi_benches::control::{FIGURES, SCENARIOS, Scale};
use mechi_benches::servers::Programs;
use mechi_harness::oracle;
use mechi_harness::process::Kind;

#[test]
fn bench_the_control_plane_gives_every_figure() {
    let programs = Programs::find(oracle::etcd(), oracle::mechi()).expect("both programs run");
    let widgets = env!("CARGO_BIN_EXE_widgets").into();
    let setting = Setting { programs, control: oracle::mechi_control(), widgets, kube_rs: None, scale: Scale::SMOKE };
    let mut given = Vec::new();
    for name in SCENARIOS {
        let samples = scenario::run(&setting, name, Kind::Mechi, 1).unwrap_or_else(|error| panic!("{name}: {error:#}"));
        for sample in samples {
            assert!(sample.value.is_finite() && sample.value >= 0.0, "{sample:?}");
            given.push(sample.metric);
        }
    }
    for figure in FIGURES {
        let name = format!("{}_1", figure.name);
        assert_eq!(given.iter().filter(|metric| **metric == name).count(), 1, "{name}");
    }
}
