//! Remembers that a topic file has named a schedule, which is then never a leftover of an application's code.
//!
//! The fact is stored with what code has declared for the schedule, and lasts until the schedule is deleted.

use millpond_protocol::WireError;
use millpond_protocol::call::{
    AdoptSchedule, ScheduleAdopted, ScheduleName, ScheduleSettings, UpdateSchedule,
};
use millpond_queue::DeclaredSetting;

use super::command::{AnyReply, Declare, Mutation, Typed};
use super::tasks::{Prepare, replied};
use super::{Prepared, query};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::shard::admin::declared::values::{IN_TOPIC_FILE, PAUSED, RUNNING, STOPPED};
use crate::shard::admin::declared::{DeclaredPart, Name, observe};
use crate::shard::admin::properties::properties;

properties! {
    // A resumption is checked and audited as a separate command.
    AdoptSchedule(c) => query("schedule.adopt", &[&c.name], On(Admin, &c.topic));
}

impl Prepare for AdoptSchedule {
    /// Does nothing for a missing schedule. Fails with `Busy` if a declaration changes the schedule at the same time.
    async fn prepare(self, context: &Context, _: &Caller, _: bool) -> Result<Prepared, WireError> {
        let name = Name::Schedule { topic: self.topic.clone(), name: self.name.clone() };
        let found = query(context, move |queue, now| Ok((observe(queue, &name, now), name, now)));
        let mut reply = ScheduleAdopted::default();
        let (Some(seen), name, now) = found.await? else {
            return Ok(replied::<Self>(reply));
        };
        let mut declared = seen.declared.clone();
        let entry = DeclaredSetting {
            stated: None,
            expected: String::new(),
            owners: Vec::new(),
            since: now,
        };
        declared.settings.entry(IN_TOPIC_FILE.to_owned()).or_insert(entry);
        // The pause of a leftover is stored as the code's, although the code has not asked for one.
        if let Some(pause) = declared.settings.get_mut(PAUSED)
            && pause.expected == STOPPED
            && pause.stated.as_deref() != Some(STOPPED)
        {
            RUNNING.clone_into(&mut pause.expected);
            reply.resumed = seen.current.value(PAUSED) == STOPPED;
        }
        if self.dry_run || declared == seen.declared {
            return Ok(replied::<Self>(reply));
        }
        let schedule = ScheduleName { name: self.name, topic: Some(self.topic.clone()) };
        let resume = UpdateSchedule { schedule, settings: ScheduleSettings::new().paused(false) };
        let update = reply.resumed.then_some(Mutation::UpdateSchedule(resume));
        let parts = vec![DeclaredPart { name, seen, declared, update, worker: None }];
        let declare = Declare { topic: self.topic, parts };
        Ok((declare.into_command(), Some(AnyReply::to::<Self>(reply))))
    }
}
