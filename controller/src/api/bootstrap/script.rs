//! Fills in `startup.sh`.

use bellows_client::SERVER_NAME;

use super::download::DOWNLOAD_PATH;
use crate::executables::ExecutableOffer;
use crate::services::Services;

const TEMPLATE: &str = include_str!("startup.sh");
/// The line of the template that the values replace.
const VALUES_MARK: &str = "# VALUES\n";

pub(crate) struct StartupScript {
    pub(crate) text: String,
    /// Those for which the script can download an executable.
    pub(crate) architectures: Vec<&'static str>,
}

/// Returns the script with which a server joins. `agent_flags` are further arguments of its agent.
pub(crate) async fn startup_script(services: &Services, token: &str, agent_flags: &[String]) -> StartupScript {
    let offers = services.executables.offers().await;
    let controllers = services.peers.controller_addresses();
    // `bellows install` takes the first controller itself.
    let other_controllers = controllers.iter().skip(1).flat_map(|address| ["--controller", address]);
    let flags: Vec<String> = other_controllers.chain(agent_flags.iter().map(String::as_str)).map(quoted).collect();
    let variables = [
        ("token", token),
        ("controllers", &controllers.join(" ")),
        ("certificate_name", SERVER_NAME),
        ("download_path", DOWNLOAD_PATH),
        ("authority", services.identity.authority.certificate_pem()),
    ];
    let mut values: String = variables.iter().map(|(name, value)| format!("{name}={}\n", quoted(value))).collect();
    values += &format!("set -- {}\ncase $machine in\n", flags.join(" "));
    values.extend(offers.iter().map(case_of_machine));
    values += "esac\n";

    let usable = offers.iter().filter(|offer| offer.executable.is_ok());
    StartupScript {
        text: TEMPLATE.replacen(VALUES_MARK, &values, 1),
        architectures: usable.map(|offer| offer.architecture.name).collect(),
    }
}

fn case_of_machine(offer: &ExecutableOffer) -> String {
    let machine = offer.architecture.machine;
    match &offer.executable {
        Ok(executable) => format!("{machine}) sha256={} ;;\n", executable.sha256),
        Err(problem) => format!("{machine}) fail {} ;;\n", quoted(problem)),
    }
}

/// Returns one word of the shell. Between single quotes, only that quote has a meaning.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
