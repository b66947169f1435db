//! Deploys code that declares settings. They follow it all together, unless that would lose messages or override the user.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::updates::SHORT_LIFE_MS;
use crate::features::merge;
use crate::user::User;

pub async fn deploy(user: &mut User) -> Result<bool> {
    let [ttl, max_age] = [(); 2].map(|()| user.dice.pick([json!(SHORT_LIFE_MS), Value::Null]));
    if !declare(user, ttl, max_age).await? {
        // The user takes the change back, because it would hold up the policies of later workers.
        let ttl = user.book.topic["ttl_ms"].clone();
        let max_age = user.account().settings["max_age_ms"].clone();
        let is_applied = declare(user, ttl, max_age).await?;
        ensure!(is_applied, "a declaration of the settings in force is refused");
    }
    Ok(true)
}

/// Returns whether the declaration has been applied.
async fn declare(user: &mut User, ttl: Value, max_age: Value) -> Result<bool> {
    // With a new description, the broker has never seen the declaration.
    let description = user.new_name("version");
    let topic = user.topic.rsplit('/').next();
    let name = &user.account().name;
    let body = json!({
        "topics": [{"topic": topic, "description": description, "ttl_ms": ttl}],
        "subscriptions": [{"topic": topic, "subscription": name, "description": description, "max_age_ms": max_age}],
    });
    let prefix = user.topic.split("/topics/").next().unwrap_or_default();
    let told: Value = user.api.post(&format!("{prefix}/declare"), &body).await?;
    let notices = told["notices"].as_array().cloned().unwrap_or_default();
    let has_changed = |setting: &str| {
        let mut all = notices.iter();
        all.any(|it| it["setting"] == setting && it["kind"] == "changed")
    };
    let is_applied = notices.iter().all(|it| it["kind"] != "refused");
    ensure!(
        is_applied || notices.iter().all(|it| it["kind"] != "changed"),
        "a deployment is half applied: {told}"
    );
    if has_changed("max_age") {
        merge(&mut user.account_mut().settings, json!({"max_age_ms": max_age}));
    }
    if has_changed("ttl") {
        user.book.may_have_trimmed |= user.book.topic["ttl_ms"].is_u64();
        merge(&mut user.book.topic, json!({"ttl_ms": ttl}));
    }

    for (path, setting, wanted) in
        [(user.topic.clone(), "ttl", ttl), (user.route(""), "max_age", max_age)]
    {
        let shown: Value = user.api.get(&path).await?;
        ensure!(
            (shown["rules"]["description"] == description) == is_applied,
            "a setting that only code has set does not follow the deployment: {told}"
        );
        let is_in_force = shown["config"][format!("{setting}_ms")] == wanted;
        let is_explained =
            notices.iter().any(|it| it["setting"] == setting && it["kind"] != "changed");
        ensure!(
            is_in_force != is_explained,
            "a declared setting is ignored silently, or reported falsely: {told} for {shown}"
        );
    }
    let effect = user.audit().await?;
    ensure!(
        effect.lost.is_empty() && effect.died.is_empty(),
        "a declaration loses messages: {told} for {effect:?}"
    );
    Ok(is_applied)
}
