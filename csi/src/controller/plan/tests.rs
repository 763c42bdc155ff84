use super::*;
use crate::controller::claims::{
    CLONE_FINALIZER_PREFIX, DataSource, LEGACY_CLASS_ANNOTATION, PROVISIONER_ANNOTATION,
};
use crate::controller::volume::VolumeHandle;
use common::ClusterId;
use serde_json::{Value, from_value, json, to_value};

const UID: &str = "00000000-0000-0000-0000-000000000001";
const OTHER_UID: &str = "00000000-0000-0000-0000-000000000002";
const NAME: &str = "pvc-00000000-0000-0000-0000-000000000001";
const HANDLE: VolumeHandle = VolumeHandle { cluster: ClusterId(1), directory: FileId(7) };

fn layout() -> VolumeLayout {
    VolumeLayout::new("cairn.csi", "/k", "uid", true)
}

fn tasks(view: &VolumeView) -> Vec<Task> {
    plan(view, &layout(), "cairn")
}

/// A copy of an object in which the value at a JSON pointer is replaced.
fn with<T: serde::Serialize + serde::de::DeserializeOwned>(object: &T, pointer: &str, value: Value) -> T {
    let mut all = to_value(object).unwrap();
    let (parent, name) = pointer.rsplit_once('/').unwrap();
    all.pointer_mut(parent).unwrap()[name] = value;
    from_value(all).unwrap()
}

fn waiting() -> VolumeView {
    let claim = json!({
        "metadata": {"name": "data", "namespace": "ann", "uid": UID, "annotations": {PROVISIONER_ANNOTATION: "cairn.csi"}},
        "spec": {"storageClassName": "cairn", "resources": {"requests": {"storage": "1Gi"}}},
    });
    let class = json!({"metadata": {"name": "cairn"}, "provisioner": "cairn.csi", "reclaimPolicy": "Delete"});
    VolumeView {
        claims: vec![from_value(claim).unwrap()],
        classes: vec![from_value(class).unwrap()],
        ..VolumeView::default()
    }
}

fn bound() -> VolumeView {
    let mut view = waiting();
    let [Task::Create(request)] = &tasks(&view)[..] else { panic!() };
    let mut volume =
        with(&layout().persistent_volume(request, HANDLE, "cairn"), "/status", json!({"phase": "Bound"}));
    volume.metadata.uid = Some("own".into());
    volume.annotations_mut().insert(volume::OWNER_ANNOTATION.into(), "own".into());
    view.volumes = vec![volume];
    let claim = with(&view.claims[0], "/spec/volumeName", json!(NAME));
    view.claims = vec![with(&claim, "/status", json!({"phase": "Bound", "capacity": {"storage": "1Gi"}}))];
    view.secrets =
        vec![credential::new_secret(NAME, credential::SECRET_TYPE, credential::CREDENTIAL_ENTRY, vec![])];
    view
}

fn released() -> VolumeView {
    let view = bound();
    VolumeView {
        volumes: vec![with(&view.volumes[0], "/status/phase", json!("Released"))],
        claims: vec![],
        ..view
    }
}

#[test]
fn only_a_released_volume_of_ours_with_the_policy_delete_is_deleted() {
    assert!(matches!(tasks(&released())[..], [Task::Delete(_)]));
    assert_eq!(tasks(&bound()), []);
    assert_eq!(tasks(&VolumeView { claims: bound().claims, ..released() }), [], "its claim was restored");
    for (pointer, value) in [
        ("/status/phase", json!("Bound")),
        ("/status/phase", json!("Available")),
        ("/spec/persistentVolumeReclaimPolicy", json!("Retain")),
        ("/spec/claimRef", json!(null)),
        ("/spec/claimRef/uid", json!(null)),
        ("/spec/csi/driver", json!("other.csi")),
        ("/spec/csi/volumeHandle", json!("home")),
        ("/spec/csi/volumeAttributes/path", json!("/home")),
        ("/metadata/annotations", json!({})),
        ("/metadata/name", json!(format!("pvc-{OTHER_UID}"))),
    ] {
        let changed = with(&released().volumes[0], pointer, value);
        let planned = tasks(&VolumeView { volumes: vec![changed.clone()], ..released() });
        assert_eq!(planned.len(), usize::from(pointer.ends_with("Policy")), "{pointer}");
        assert!(matches!(planned[..], [] | [Task::RemoveFinalizer(_)]), "{pointer}");
        let volumes = vec![with(&changed, "/metadata/deletionTimestamp", json!("2030-01-01T00:00:00Z"))];
        assert!(
            matches!(tasks(&VolumeView { volumes, ..released() })[..], [] | [Task::RemoveFinalizer(_)]),
            "{pointer}"
        );
    }
}

#[test]
fn a_restored_volume_keeps_its_directory() {
    let restored = with(&released().volumes[0], "/metadata/uid", json!("new"));
    let [Task::Refuse { why, .. }] =
        &tasks(&VolumeView { volumes: vec![restored.clone()], ..released() })[..]
    else {
        panic!()
    };
    assert!(why.ends_with("cairn/owner=new"), "{why}");
    let volumes = vec![with(&restored, "/metadata/deletionTimestamp", json!("2030-01-01T00:00:00Z"))];
    assert!(matches!(tasks(&VolumeView { volumes, ..released() })[..], [Task::RemoveFinalizer(_)]));
}

#[test]
fn a_volume_that_has_become_one_for_many_nodes_is_opened() {
    let mut view = bound();
    NodeAssignment::default().put_into(&mut view.secrets[0]);
    assert!(matches!(tasks(&view)[..], [Task::AssignNode { .. }]));
}

#[test]
fn a_lost_secret_is_made_again() {
    assert!(matches!(tasks(&VolumeView { secrets: vec![], ..bound() })[..], [Task::IssueCredential(_)]));
}

#[test]
fn an_attempt_is_swept_only_when_it_can_become_no_volume() {
    let attempt = |id| vec![(format!("{NAME}.1"), FileId(id)), ("notes.txt".into(), FileId(9))];
    assert!(matches!(tasks(&VolumeView { attempt_dirs: attempt(7), ..waiting() })[..], [Task::Create(_)]));
    assert!(matches!(
        tasks(&VolumeView { attempt_dirs: attempt(7), ..bound() })[..],
        [Task::MoveIntoPlace { .. }]
    ));
    assert!(matches!(
        tasks(&VolumeView { attempt_dirs: attempt(7), ..released() })[..],
        [Task::MoveIntoPlace { .. }]
    ));
    assert!(matches!(
        tasks(&VolumeView { attempt_dirs: attempt(8), ..bound() })[..],
        [Task::RemoveAttempt { .. }]
    ));
    assert!(matches!(
        tasks(&VolumeView { attempt_dirs: attempt(7), ..VolumeView::default() })[..],
        [Task::RemoveAttempt { .. }]
    ));
}

#[test]
fn a_claim_is_cloned_only_from_a_volume_that_is_bound_in_its_namespace() {
    let clone = |namespace: &str, source: Value, more: &[PersistentVolumeClaim]| {
        let claim = with(
            &with(&waiting().claims[0], "/metadata/uid", json!(OTHER_UID)),
            "/metadata/name",
            json!("copy"),
        );
        let claim =
            with(&with(&claim, "/metadata/namespace", json!(namespace)), "/spec/dataSourceRef", source);
        match &tasks(&VolumeView { claims: [&bound().claims, more, &[claim]].concat(), ..bound() })[..] {
            [Task::Create(request)] => request.source.clone(),
            [Task::Refuse { .. }] => None,
            other => panic!("{other:?}"),
        }
    };
    let data = || json!({"kind": "PersistentVolumeClaim", "name": "data"});
    assert_eq!(clone("ann", data(), &[]), Some(DataSource::Volume(HANDLE)));
    assert_eq!(clone("bob", data(), &[]), None);
    assert_eq!(clone("bob", with(&data(), "/namespace", json!("ann")), &[]), None);
    let pretender =
        with(&with(&bound().claims[0], "/metadata/namespace", json!("bob")), "/metadata/uid", json!("3"));
    assert_eq!(clone("bob", data(), &[pretender]), None);
    let snapshot = |name| json!({"apiGroup": claims::SNAPSHOT_GROUP, "kind": "VolumeSnapshot", "name": name});
    assert_eq!(clone("bob", snapshot("monday"), &[]), Some(DataSource::Snapshot("monday".into())));
    assert_eq!(clone("bob", snapshot("../../ann/volumesnapshots/monday"), &[]), None);
}

#[test]
fn a_wrong_parameter_is_named() {
    for (name, value) in [
        ("replication", "6"),
        ("label", "a/b"),
        ("trash", "no"),
        ("entries", "-1"),
        ("mode", "4755"),
        ("path", "/"),
    ] {
        let classes = vec![with(&waiting().classes[0], "/parameters", json!({name: value}))];
        let [Task::Refuse { why, .. }] = &tasks(&VolumeView { classes, ..waiting() })[..] else {
            panic!("{name}")
        };
        assert!(why.starts_with("StorageClass cairn: parameter ") && why.contains(name), "{why}");
    }
    let classes = vec![with(&waiting().classes[0], "/provisioner", json!("other.csi"))];
    assert_eq!(tasks(&VolumeView { classes, ..waiting() }), []);
}

#[test]
fn a_claim_is_of_the_class_for_which_quotas_count_it() {
    let annotated = |class| {
        with(
            &waiting().claims[0],
            "/metadata/annotations",
            json!({PROVISIONER_ANNOTATION: "cairn.csi", LEGACY_CLASS_ANNOTATION: class}),
        )
    };
    assert_eq!(tasks(&VolumeView { claims: vec![annotated("other")], ..waiting() }), []);
    let claims = vec![with(&annotated("cairn"), "/spec/storageClassName", json!(null))];
    assert!(matches!(tasks(&VolumeView { claims, ..waiting() })[..], [Task::Create(_)]));
}

#[test]
fn a_volume_grows_until_its_claim_shows_that_and_never_shrinks() {
    let size = |request: &str, capacity: &str| {
        let claims = vec![with(&bound().claims[0], "/spec/resources/requests/storage", json!(request))];
        let volumes = vec![with(&bound().volumes[0], "/spec/capacity/storage", json!(capacity))];
        tasks(&VolumeView { claims, volumes, ..bound() }).pop().map(|task| match task {
            Task::Grow { size, .. } => size.0,
            other => panic!("{other:?}"),
        })
    };
    assert_eq!(
        [size("2Gi", "1Gi"), size("2Gi", "2Gi"), size("2Gi", "3Gi")].map(Option::unwrap),
        ["2Gi", "2Gi", "3Gi"]
    );
    assert_eq!([size("1024Mi", "1Gi"), size("1Mi", "1Gi")], [None, None]);
}

#[test]
fn only_a_volume_with_the_policy_delete_has_the_finalizer() {
    let unguarded = with(&bound().volumes[0], "/metadata/finalizers", json!([]));
    assert!(matches!(
        tasks(&VolumeView { volumes: vec![unguarded.clone()], ..bound() })[..],
        [Task::AddFinalizer(_)]
    ));
    let retained = with(&unguarded, "/spec/persistentVolumeReclaimPolicy", json!("Retain"));
    assert_eq!(tasks(&VolumeView { volumes: vec![retained], ..bound() }), []);
}

#[test]
fn a_source_is_kept_only_while_its_clone_waits_and_one_task_releases_it_for_all() {
    let clone = with(&waiting().claims[0], "/metadata/uid", json!(OTHER_UID));
    let releases = |count: u32, others: &[PersistentVolumeClaim]| {
        let names =
            (0..count).map(|n| format!("{CLONE_FINALIZER_PREFIX}pvc-00000000-0000-0000-0000-{:012}", n + 2));
        let source = with(&bound().claims[0], "/metadata/finalizers", json!(Vec::from_iter(names)));
        let planned = plan_for(
            NAME,
            &VolumeView { claims: [&[source], others].concat(), ..bound() },
            &layout(),
            "cairn",
        );
        assert!(planned.iter().all(|task| matches!(task, Task::UnprotectSource { .. })));
        planned.len()
    };
    assert_eq!(releases(1, std::slice::from_ref(&clone)), 0);
    assert_eq!(releases(1, &[with(&clone, "/spec/volumeName", json!("other"))]), 1);
    assert_eq!([releases(1, &[]), releases(2000, &[clone])], [1, 1]);
}

#[test]
fn a_claim_for_a_populator_is_left_to_that() {
    let source = json!({"apiGroup": "example.org", "kind": "Archive", "name": "a"});
    assert_eq!(
        tasks(&VolumeView {
            claims: vec![with(&waiting().claims[0], "/spec/dataSourceRef", source)],
            ..waiting()
        }),
        []
    );
}

/// The volume that a claim with these modes gets.
fn with_modes(modes: &[&str]) -> Volume {
    let claims = vec![with(&waiting().claims[0], "/spec/accessModes", json!(modes))];
    let [Task::Create(request)] = &tasks(&VolumeView { claims, ..waiting() })[..] else { panic!() };
    Volume::of(&layout().persistent_volume(request, HANDLE, "cairn"), "cairn.csi").unwrap()
}

#[test]
fn the_mode_that_allows_most_comes_first() {
    for (modes, first, is_for_one_node) in [
        (&["ReadOnlyMany", "ReadWriteMany"][..], "ReadWriteMany", false),
        (&["ReadWriteOnce", "ReadWriteMany"], "ReadWriteMany", false),
        (&["ReadOnlyMany", "ReadWriteOnce"], "ReadWriteOnce", true),
        (&["ReadWriteOncePod"], "ReadWriteOncePod", false),
    ] {
        let volume = with_modes(modes);
        assert_eq!(
            (&volume.spec().access_modes.as_ref().unwrap()[0][..], volume.is_for_one_node()),
            (first, is_for_one_node)
        );
    }
}

#[test]
fn a_node_keeps_its_volume_while_it_has_a_pod_for_it() {
    let user = |node: &str, phase: &str, only_reads: bool| {
        let volumes =
            json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data", "readOnly": only_reads}}]);
        let spec = json!({"nodeName": node, "containers": [], "volumes": volumes});
        ClaimUser::of(
            from_value(json!({"metadata": {"namespace": "ann"}, "spec": spec, "status": {"phase": phase}}))
                .unwrap(),
        )
        .unwrap()
    };
    let next = |modes: &[&str], node: &str, users: &[ClaimUser]| {
        assignment::desired_assignment(
            &with_modes(modes),
            &NodeAssignment { node: node.into(), ..NodeAssignment::default() },
            users,
        )
        .node
    };
    let once = ["ReadWriteOnce"];
    let both = [user("a", "Pending", false), user("b", "Running", true)];
    assert_eq!(next(&once, "a", &both), "a", "also after a crash of the controller has left it closed");
    assert_eq!(next(&once, "", &both), "b", "the Secret was lost, and a pod runs");
    assert_eq!(next(&once, "b", &both[..1]), "a");
    assert_eq!(next(&once, "b", &[]), "b");
    assert_eq!(next(&["ReadWriteOnce", "ReadOnlyMany"], "b", &both), "a", "a reader needs no node");
}
