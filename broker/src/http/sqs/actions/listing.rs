//! ListQueues and ListDeadLetterSourceQueues. Both list by name, and a page token holds the last name of its page.

use super::{Call, Outcome, SUBSCRIPTION};
use crate::http::sqs::error::SqsError;
use crate::http::sqs::names::{from_token, to_token};
use crate::http::sqs::request::{ListQueues, in_range};
use crate::http::sqs::response::{Repeated, Writer};
use crate::service::admin::command;

const PAGE_MAX: u32 = 1_000;

/// The page that a client asked for.
struct Page {
    after: Option<String>,
    /// Without a size, the response has no token even if more queues exist.
    size: Option<u32>,
}

impl Call<'_> {
    pub(super) async fn list_queues(&self, input: ListQueues, out: &mut Writer) -> Outcome {
        let page = Page::of(&input)?;
        let list = command::ListQueues {
            subscription: SUBSCRIPTION.to_owned(),
            prefix: input.queue_name_prefix.unwrap_or_default(),
            after: page.after.clone(),
            limit: page.size.unwrap_or(PAGE_MAX) as usize + 1,
        };
        let names = self.administer(list).await?;
        if !names.is_empty() {
            self.write_page("QueueUrls", &page, &names, out);
        }
        Ok(())
    }

    pub(super) async fn list_sources(&self, input: ListQueues, out: &mut Writer) -> Outcome {
        let page = Page::of(&input)?;
        let mut names = self.describe(&self.queue(input.queue_url)?).await?.sources;
        names.retain(|name| Some(name) > page.after.as_ref());
        self.write_page("queueUrls", &page, &names, out);
        Ok(())
    }

    /// Writes the first page of `names`.
    fn write_page(&self, field: &'static str, page: &Page, names: &[String], out: &mut Writer) {
        let size = page.size.unwrap_or(PAGE_MAX) as usize;
        out.list(Repeated(field, "QueueUrl"), names.iter().take(size), |out, name| {
            out.string(&self.url(name))
        });
        if page.size.is_some() && names.len() > size {
            out.text("NextToken", &to_token(&names[size - 1]));
        }
    }
}

impl Page {
    fn of(input: &ListQueues) -> Result<Self, SqsError> {
        let decode =
            |token| from_token(token).ok_or_else(|| SqsError::invalid("Invalid NextToken value."));
        Ok(Self {
            after: input.next_token.as_deref().map(decode).transpose()?,
            size: in_range("MaxResults", input.max_results, 1..=PAGE_MAX)?,
        })
    }
}
