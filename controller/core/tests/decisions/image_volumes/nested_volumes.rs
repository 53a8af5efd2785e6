//! A change of mounts hides no part of a volume.

use super::added_volumes::with_own_volume;
use super::*;

fn with_inner(mut spec: AppSpec) -> AppSpec {
    let (name, path) = ("inner".to_owned(), "/html/uploads".to_owned());
    spec.add_volume(VolumeMount { name, path, ..Default::default() }, Bytes(4 << 30));
    spec
}

#[test]
fn a_new_volume_within_one_that_has_data_is_refused() {
    for project in [Some("shop".to_owned()), None] {
        let mut cluster = cluster();
        let of_project = |spec: AppSpec| spec.with_template(|template| template.project.clone_from(&project));
        let (outer, both) = (of_project(with_own_volume("/html")), of_project(with_inner(with_own_volume("/html"))));
        deploy(&mut cluster, apply(outer));
        create_volume(&mut cluster);
        refuse(&mut cluster, apply(both.clone()), "bellows volume fill inner db:/html/uploads");
        refuse(&mut cluster, apply(of_project(with_inner(app("db", 1)))), "the new volume inner would hide them");

        deploy(&mut cluster, crate::support::app::remove("db"));
        refuse(&mut cluster, apply(both), "The service was removed");
        cluster.accept(Request::RemoveVolume { key: "default/own".to_owned() });
        cluster.accept(apply(of_project(with_inner(app("db", 1)))));
    }
}

#[test]
fn a_volume_does_not_move_into_or_out_of_its_folder_under_the_same_program() {
    for (from, to) in [("/pg/data", "/pg"), ("/pg", "/pg/data")] {
        let mut cluster = cluster();
        deploy(&mut cluster, apply(with_own_volume(from)));
        create_volume(&mut cluster);
        let with = |name: &str, value: &str| {
            apply(with_own_volume(to).with_template(|one| one.main.env = [(name.to_owned(), value.to_owned())].into()))
        };
        refuse(&mut cluster, apply(with_own_volume(to)), &format!("Keep it at {from};"));
        refuse(&mut cluster, with("TZ", "UTC"), &format!("Keep it at {from};"));
        assert!(!crate::rollbacks::notices(&mut cluster, with("PGDATA", to)).contains("hides"));
        cluster.accept(with("PGDATA", to));
    }
}

#[test]
fn a_rollback_keeps_a_prepared_volume_once_a_replica_is_ready_with_it() {
    for has_started in [true, false] {
        let mut cluster = cluster();
        deploy(&mut cluster, apply(with_own_volume("/html")));
        let (node, _) = create_volume(&mut cluster);
        let values = vec![cluster.core.model().nodes[&node].name.clone()];
        let constraints = vec![Constraint { label: "name".to_owned(), operator: ConstraintOperator::In, values }];
        deploy(&mut cluster, apply(AppSpec { constraints, ..with_inner(app("filler", 1)) }));
        create_volume(&mut cluster);
        deploy(&mut cluster, crate::support::app::remove("filler"));

        let mut next = with_inner(with_own_volume("/html"));
        next.min_ready = Some(Millis(600_000));
        cluster.accept(apply(next));
        if has_started {
            cluster.run(A_WHILE);
        }
        cluster.accept(revise("db", Some(0)));
        assert_eq!(volumes(&cluster, "db").len(), 1 + usize::from(has_started));
    }
}
