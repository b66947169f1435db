//! Reads the standard `OTEL_` variables.
//!
//! A platform often sets them for all of its programs. So, as the OpenTelemetry specification asks, a value that the
//! broker cannot use is ignored with a warning, and an empty one counts as unset.
//!
//! A key goes only to the receiver that is configured beside it. One without an endpoint beside it goes to any.

use hyper::Uri;

use super::{TRACES_PATH, TracesConfig};
use crate::config::headers_file::{HEADERS_MAX, header};

impl TracesConfig {
    /// Overrides these settings with the `OTEL_` variables that `variable` returns, as `millpond serve` does. Returns a
    /// warning for each value that is ignored.
    pub fn apply_environment(&mut self, variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
        let receiver_of_file = self.endpoint.as_deref().map(origin);
        let mut reader = Reader { config: self, variable: &variable, warnings: Vec::new() };
        reader.read_destination();
        // So far, only a rejected endpoint can have caused a warning.
        let is_rejected = !reader.warnings.is_empty();
        if let Some(receiver) = reader.config.endpoint.as_deref().map(origin) {
            if receiver_of_file.is_some_and(|of_file| of_file != receiver) {
                reader.skip_keys_of_file();
            }
            if is_rejected {
                reader.skip_connection()
            } else {
                reader.read_connection()
            }
            reader.read_resource();
            reader.read_sampler();
            reader.read_limits();
        }
        reader.warnings
    }
}

struct Reader<'a> {
    config: &'a mut TracesConfig,
    variable: &'a dyn Fn(&str) -> Option<String>,
    warnings: Vec<String>,
}

/// The name and the value of a variable.
type Variable = (String, String);

impl Reader<'_> {
    fn read_destination(&mut self) {
        let is_disabled = self.keyword("OTEL_SDK_DISABLED").as_deref() == Some("true");
        let exporters = self.keyword("OTEL_TRACES_EXPORTER");
        if is_disabled
            || exporters.is_some_and(|list| !list.split(',').any(|name| name.trim() == "otlp"))
        {
            self.config.endpoint = None;
            return;
        }
        let Some(endpoint) = self.exporter("ENDPOINT") else {
            return;
        };
        let protocol = self.exporter("PROTOCOL");
        if let Some((name, _)) = protocol.filter(|(_, value)| value.eq_ignore_ascii_case("grpc")) {
            return self.warnings.push(format!(
                "{} is ignored, because {name} is grpc and the broker sends spans only as http/protobuf",
                endpoint.0
            ));
        }
        let is_base = !endpoint.0.contains("_TRACES_");
        self.set(Some(endpoint), |config, url| {
            config.endpoint = Some(if is_base {
                format!("{}{TRACES_PATH}", url.trim_end_matches('/'))
            } else {
                url.to_owned()
            });
            Some(())
        });
    }

    /// Ignores the keys and certificates that were meant for a rejected endpoint, so that the file's does not get them.
    fn skip_connection(&mut self) {
        for suffix in ["HEADERS", "CERTIFICATE", "CLIENT_CERTIFICATE", "CLIENT_KEY"] {
            if let Some((name, _)) = self.exporter(suffix) {
                let warning = format!("{name} is ignored, because its endpoint is ignored");
                self.warnings.push(warning);
            }
        }
    }

    /// Ignores the file's keys, which were meant for the endpoint that the environment has replaced.
    fn skip_keys_of_file(&mut self) {
        self.config.key = None;
        let paths = [
            ("traces.headers_file", self.config.headers_file.take()),
            ("traces.cert", self.config.cert.take()),
        ];
        for (name, _) in paths.iter().filter(|(_, path)| path.is_some()) {
            self.warnings.push(format!(
                "{name} is ignored, because the environment names another receiver than traces.endpoint; to use it \
                 there, remove traces.endpoint"
            ));
        }
    }

    /// Returns a variable that holds or names a key, unless it was meant for the receiver of the other signals.
    fn credential(&mut self, suffix: &str) -> Option<Variable> {
        let variable = self.exporter(suffix)?;
        let general = self.get("OTEL_EXPORTER_OTLP_ENDPOINT");
        let receiver = self.config.endpoint.as_deref().map(origin);
        if variable.0.contains("_TRACES_")
            || general.is_none_or(|(_, url)| Some(origin(&url)) == receiver)
        {
            return Some(variable);
        }
        self.warnings.push(format!(
            "{} is ignored, because spans go to another receiver than OTEL_EXPORTER_OTLP_ENDPOINT; set \
             OTEL_EXPORTER_OTLP_TRACES_{suffix} for that one",
            variable.0
        ));
        None
    }

    fn read_connection(&mut self) {
        let headers = self.credential("HEADERS");
        self.set(headers, |config, list| {
            let pairs = pairs(list).filter(|pairs| pairs.len() <= HEADERS_MAX)?;
            let headers = pairs.iter().map(|(name, value)| header(name, value));
            config.environment_headers.0 = headers.collect::<Option<_>>()?;
            Some(())
        });
        if let Some((_, path)) = self.exporter("CERTIFICATE") {
            self.config.ca = Some(path.into());
        }
        let key = self.exporter("CLIENT_KEY").map(|(_, path)| path.into());
        let certificate = self.credential("CLIENT_CERTIFICATE");
        self.set(certificate, |config, path| {
            config.cert = Some(path.into());
            config.key = key;
            Some(())
        });
    }

    fn read_resource(&mut self) {
        self.set(self.get("OTEL_RESOURCE_ATTRIBUTES"), |config, list| {
            config.attributes = pairs(list)?.into_iter().collect();
            Some(())
        });
        let name = self.get("OTEL_SERVICE_NAME").map(|(_, name)| name);
        if let Some(name) = name.or(self.config.attributes.remove("service.name")) {
            self.config.service_name = name;
        }
    }

    /// Reads the sampler. A message's own context always decides, so every sampler acts as its parent-based form.
    fn read_sampler(&mut self) {
        let argument = self.get("OTEL_TRACES_SAMPLER_ARG");
        self.set(self.get("OTEL_TRACES_SAMPLER"), |config, name| {
            match name.to_ascii_lowercase().as_str() {
                "always_off" => config.endpoint = None,
                "parentbased_always_off" => config.sample_ratio = 0.0,
                "always_on" | "parentbased_always_on" => config.sample_ratio = 1.0,
                "traceidratio" | "parentbased_traceidratio" => {
                    config.sample_ratio =
                        argument.map_or(Some(1.0), |(_, text)| text.parse().ok())?;
                }
                _ => return None,
            }
            Some(())
        });
    }

    fn read_limits(&mut self) {
        self.set(self.exporter("TIMEOUT"), |config, text| {
            text.parse().ok().map(|ms| config.timeout_ms = ms)
        });
        self.set(self.get("OTEL_BSP_SCHEDULE_DELAY"), |config, text| {
            text.parse().ok().map(|ms| config.interval_ms = ms)
        });
        self.set(self.get("OTEL_BSP_MAX_QUEUE_SIZE"), |config, text| {
            text.parse().ok().map(|count| config.buffer_spans = count)
        });
        self.set(self.get("OTEL_BSP_MAX_EXPORT_BATCH_SIZE"), |config, text| {
            text.parse().ok().map(|count| config.batch_spans = count)
        });
    }

    /// Applies a variable, unless `change` cannot read it or the result is invalid. No warning quotes a secret.
    fn set(
        &mut self,
        variable: Option<Variable>,
        change: impl FnOnce(&mut TracesConfig, &str) -> Option<()>,
    ) {
        let Some((name, value)) = variable else {
            return;
        };
        let mut changed = self.config.clone();
        match change(&mut changed, &value).map(|()| changed.check()) {
            Some(Ok(())) => *self.config = changed,
            Some(Err(error)) => self.warnings.push(format!("{name} is ignored: {error}")),
            None => {
                (self.warnings).push(format!("{name} is ignored: the broker cannot use its value"))
            }
        }
    }

    /// Returns the exporter's variable for traces, or else the one for all signals.
    fn exporter(&self, suffix: &str) -> Option<Variable> {
        let own = self.get(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"));
        own.or_else(|| self.get(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
    }

    fn keyword(&self, name: &str) -> Option<String> {
        self.get(name).map(|(_, value)| value.to_ascii_lowercase())
    }

    fn get(&self, name: &str) -> Option<Variable> {
        let value = (self.variable)(name)?.trim().to_owned();
        (!value.is_empty()).then(|| (name.to_owned(), value))
    }
}

/// Returns the scheme, host and port of a URL, which together identify a receiver.
fn origin(url: &str) -> Option<(bool, String, u16)> {
    let url: Uri = url.trim().parse().ok()?;
    let is_tls = url.scheme_str()? == "https";
    let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
    Some((is_tls, url.host()?.to_ascii_lowercase(), port))
}

/// Parses `a=1,b=2`, whose values are percent-encoded.
fn pairs(list: &str) -> Option<Vec<(String, String)>> {
    let pair = |item: &str| {
        let (name, value) = item.split_once('=')?;
        // Unlike in a form, `+` and `&` stand for themselves.
        let form = format!("={}", value.trim().replace('+', "%2B").replace('&', "%26"));
        let (_, value) = form_urlencoded::parse(form.as_bytes()).next()?;
        Some((name.trim().to_owned(), value.into_owned()))
    };
    let items = list.split(',').filter(|item| !item.trim().is_empty());
    items.map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: (&str, &str) = ("EXPORTER_OTLP_ENDPOINT", "http://base:4318/otlp/");

    /// Applies variables, named without `OTEL_`, to a file that sets an endpoint.
    fn apply(variables: &[(&str, &str)]) -> (TracesConfig, Vec<String>) {
        let mut config =
            TracesConfig { endpoint: Some("http://file".to_owned()), ..TracesConfig::default() };
        let warnings = config.apply_environment(|name| {
            let found = variables.iter().find(|(of, _)| name == format!("OTEL_{of}"));
            found.map(|(_, value)| (*value).to_owned())
        });
        (config, warnings)
    }

    #[test]
    fn the_most_specific_endpoint_wins_unless_tracing_is_turned_off() {
        let endpoint = |other| apply(&[other, BASE]).0.endpoint;
        let own = "EXPORTER_OTLP_TRACES_ENDPOINT";
        assert_eq!(endpoint((own, " ")).unwrap(), "http://base:4318/otlp/v1/traces");
        assert_eq!(endpoint((own, "http://own/in")).unwrap(), "http://own/in");
        assert_eq!(endpoint(("EXPORTER_OTLP_PROTOCOL", "grpc")).unwrap(), "http://file");
        assert_eq!(endpoint(("SDK_DISABLED", "TRUE")), None);
        assert_eq!(endpoint(("TRACES_EXPORTER", "none")), None);
        assert_eq!(endpoint(("TRACES_SAMPLER", "always_off")), None);
    }

    #[test]
    fn the_credentials_for_a_rejected_endpoint_do_not_go_to_that_of_the_file() {
        for cause in
            [("EXPORTER_OTLP_PROTOCOL", "grpc"), ("EXPORTER_OTLP_TRACES_ENDPOINT", "grpc://own")]
        {
            let (config, warnings) = apply(&[
                BASE,
                cause,
                ("EXPORTER_OTLP_HEADERS", "api-key=hunter"),
                ("EXPORTER_OTLP_CLIENT_CERTIFICATE", "cert.pem"),
                ("EXPORTER_OTLP_CLIENT_KEY", "key.pem"),
            ]);
            assert_eq!(config, apply(&[]).0);
            assert!(warnings[1].starts_with("OTEL_EXPORTER_OTLP_HEADERS is ignored"));
        }
    }

    #[test]
    fn lists_are_decoded_and_secrets_are_never_printed() {
        let (config, warnings) = apply(&[
            ("EXPORTER_OTLP_HEADERS", "Authorization=Basic%20hunter+2&=, a=b,"),
            ("RESOURCE_ATTRIBUTES", "service.name=queue,zone=a%2Cb"),
            ("TRACES_SAMPLER", "parentbased_traceidratio"),
            ("TRACES_SAMPLER_ARG", "0.25"),
            ("BSP_MAX_QUEUE_SIZE", "7"),
        ]);
        assert_eq!(warnings, [""; 0]);
        assert_eq!(config.headers().unwrap()[0].1, "Basic hunter+2&=");
        assert_eq!((config.sample_ratio, config.buffer_spans), (0.25, 7));
        for (key, value) in [("service.name", "queue"), ("zone", "a,b")] {
            assert!(config.resource().contains(&(key.into(), value.into())), "{key}");
        }
        let printed = format!("{config:?}{}", toml::to_string(&config).unwrap());
        assert!(!printed.contains("hunter"), "{printed}");
    }

    #[test]
    fn an_unusable_value_is_ignored_with_a_warning() {
        for variable in [
            ("EXPORTER_OTLP_ENDPOINT", "http://user:hunter@host"),
            ("EXPORTER_OTLP_HEADERS", "a=hunter%0D%0Ab"),
            ("EXPORTER_OTLP_CLIENT_CERTIFICATE", "without-a-key.pem"),
            ("EXPORTER_OTLP_TIMEOUT", "10s"),
            ("BSP_MAX_QUEUE_SIZE", "0"),
            ("TRACES_SAMPLER", "jaeger_remote"),
        ] {
            let (config, warnings) = apply(&[variable]);
            assert_eq!(config, apply(&[]).0);
            assert!(warnings[0].starts_with(&format!("OTEL_{} is ignored", variable.0)));
            assert!(!warnings[0].contains("hunter"), "{warnings:?}");
        }
    }

    #[test]
    fn the_keys_of_the_file_go_only_to_its_own_receiver() {
        for (of_file, of_environment, are_kept) in [
            (Some("https://vendor/in"), "https://VENDOR:443", true),
            (None, "https://other", true),
            (Some("https://vendor"), "https://other", false),
            (Some("https://vendor"), "https://vendor:4318", false),
            (Some("https://vendor"), "http://vendor:443", false),
        ] {
            let mut config = TracesConfig {
                endpoint: of_file.map(str::to_owned),
                headers_file: Some("headers".into()),
                cert: Some("cert.pem".into()),
                key: Some("key.pem".into()),
                ..TracesConfig::default()
            };
            let warnings = config.apply_environment(|name| {
                (name == "OTEL_EXPORTER_OTLP_ENDPOINT").then(|| of_environment.to_owned())
            });
            let kept = [config.headers_file, config.cert, config.key].map(|path| path.is_some());
            assert_eq!(kept, [are_kept; 3], "{of_environment}");
            assert_eq!(warnings.len(), if are_kept { 0 } else { 2 }, "{warnings:?}");
        }
    }

    #[test]
    fn the_keys_for_all_signals_do_not_go_to_a_separate_receiver_of_spans() {
        let count = |endpoint, headers| {
            let own = ("EXPORTER_OTLP_TRACES_ENDPOINT", endpoint);
            let (config, warnings) = apply(&[BASE, own, (headers, "api-key=hunter")]);
            (config.headers().unwrap().len(), warnings.len())
        };
        assert_eq!(count("http://own/in", "EXPORTER_OTLP_HEADERS"), (0, 1));
        assert_eq!(count("http://own/in", "EXPORTER_OTLP_TRACES_HEADERS"), (1, 0));
        assert_eq!(count("http://base:4318/in", "EXPORTER_OTLP_HEADERS"), (1, 0));
    }
}
