//! Several settings in one request.

use super::{done, replication, world};
use crate::driver::{Driver, code};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::erasure::ErasurePolicy;
use common::wire::objects::lifecycle::{LifecycleForm, LifecycleRule, RuleForm, SetLifecycle};
use common::wire::objects::{BucketRef, ObjectReply};
use common::wire::space::{ColdPolicy, PolicySetting};
use common::{Code, Rules};
use master_core::{Need, describe_mutation};

fn bucket() -> BucketRef {
    BucketRef { path: "/keep".into(), s3_key: None }
}

fn one_rule() -> SetLifecycle {
    SetLifecycle { bucket: bucket(), rules: vec![LifecycleRule::default()], trash: false }
}

fn cold(label: &str) -> PolicySetting {
    PolicySetting::Cold(Some(ColdPolicy { label: label.into(), unchanged_ms: 1000 }))
}

fn set(settings: Vec<PolicySetting>) -> Mutation {
    Mutation::SetPolicies { path: "/keep".into(), settings }
}

fn shown(d: &Driver) -> [MasterReply; 3] {
    let requests = [
        MasterRequest::Policy { path: "/keep".into() },
        MasterRequest::Tiers { path: "/keep".into() },
        MasterRequest::Lifecycle(bucket()),
    ];
    requests.map(|request| d.state.answer(None, request).unwrap())
}

#[test]
fn settings_take_effect_together_or_not_at_all() {
    let mut d = world(Rules::LATEST.0);
    done(&mut d, Mutation::SetLifecycle(one_rule()));
    let before = shown(&d);
    let good = vec![PolicySetting::NewFiles(replication(2)), cold("r"), PolicySetting::NoLifecycle];
    let too_long = ErasurePolicy::On { code: "8+3".parse().unwrap(), after_ms: 0 };
    for bad in [cold("hhd"), PolicySetting::NewFiles(replication(9)), PolicySetting::Erasure(Some(too_long))]
    {
        let reply = d.mutate(set(good.iter().cloned().chain([bad]).collect()));
        assert_eq!(code(&reply), Some(Code::BadArgument));
        assert_eq!(shown(&d), before);
    }

    done(&mut d, set(good));
    assert!(shown(&d).iter().zip(&before).all(|(new, old)| new != old));
}

#[test]
fn settings_need_an_administrator_and_are_checked_before_the_log() {
    assert!(matches!(describe_mutation(&set(vec![cold("r")])).needed_right, Need::Admin));
    for settings in [vec![], vec![cold("r"); 5], vec![cold(&"r".repeat(256))]] {
        assert!(describe_mutation(&set(settings)).validation_error.is_some());
    }
}

#[test]
fn the_form_of_lifecycle_rules_is_saved_and_ends_with_them() {
    let mut d = world(Rules::LATEST.0);
    let read = |d: &Driver| match d.reread().answer(None, MasterRequest::LifecycleWithForm(bucket())) {
        Ok(MasterReply::Object(ObjectReply::LifecycleWithForm(_, form))) => form,
        other => panic!("{other:?}"),
    };
    let rules = vec![RuleForm { has_and: Some(true), ..RuleForm::default() }];
    let form = LifecycleForm { varies_by_storage_class: true, rules };
    for end in [Mutation::SetLifecycle(one_rule()), set(vec![PolicySetting::NoLifecycle])] {
        done(&mut d, Mutation::SetLifecycleWithForm(one_rule(), Box::new(form.clone())));
        assert_eq!(read(&d), form);
        done(&mut d, end);
        assert_eq!(read(&d), LifecycleForm::default());
    }
}
