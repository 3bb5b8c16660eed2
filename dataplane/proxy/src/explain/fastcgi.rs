//! Explains the script and the parameters of a FastCGI request.

use routing::config::template::Template;

use super::Walk;
use super::policies::PathSource;
use super::rewrites::FilterRun;
use crate::ProxyError;
use crate::filter::Verdict;
use crate::views::RequestTarget;

impl Walk<'_> {
    /// Runs the rule's FastCGI filter, and lists its parameters.
    pub(super) fn explain_fastcgi(
        &mut self,
        parameters: &[(String, Template)],
        run: &mut FilterRun,
    ) -> Result<(), ProxyError> {
        let served = self.served;
        let plan = served.rule_plans[run.rule.0 as usize].filters.as_ref();
        let plan = plan.ok_or(ProxyError::NoFilter)?;
        if let Some(error) = plan.build_error() {
            return Err(error);
        }
        let filter = plan.chain(None).last().ok_or(ProxyError::NoFilter)?;

        if let Verdict::CheckFile = self.run_filter(filter, false, run)? {
            self.check_chosen_file(run)?;
            self.run_filter(filter, false, run)?;
        }

        let target = RequestTarget::parse(&run.state.fastcgi.application_target);
        if !target.path.is_empty() {
            self.judge_paths((run.port, run.rule), PathSource::Application, |paths, check| {
                paths.of_application_path(target.path, &mut Vec::new(), check)
            })?;
            self.check_new_limits(run.rule, target)?;

            let paths = &mut self.history.dry_runs.paths;
            paths.add_application_path(served, self.query.path, target.path, false);
        }

        for (name, value) in run.state.fastcgi.parameters.iter() {
            // The configuration's own text is no secret to its reader, but a client's headers may be.
            let is_variable = |(own, template): &(String, Template)| {
                own.as_bytes() == name && !template.is_literal()
            };
            let value: &[u8] =
                if parameters.iter().any(is_variable) { b"(from a template)" } else { value };
            self.step("filters", format!("{}={}", name.escape_ascii(), value.escape_ascii()));
        }
        Ok(())
    }
}
