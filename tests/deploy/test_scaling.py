"""Evaluates the query of the manual's KEDA recipe against the series of a cluster."""

import re

import pytest
import yaml

from harness import REPOSITORY
from programs import DEPLOY, run


@pytest.mark.parametrize(
    ("has_leader", "demand", "delivered", "expected"),
    [
        pytest.param(True, 40, "7+0x10", [40], id="members count once"),
        pytest.param(True, 0, "7+0x10", [0], id="idle"),
        pytest.param(True, 0, "7+1x10", [1], id="jobs between the samples"),
        pytest.param(False, 40, "7+0x10", [], id="no leader"),
    ],
)
def test_the_query_for_keda(tmp_path, has_leader, demand, delivered, expected):
    page = (REPOSITORY / "deploy/README.md").read_text()
    (recipe,) = re.findall(r"```yaml\n(.*?)```", page, re.DOTALL)
    (trigger,) = yaml.safe_load(recipe)["spec"]["triggers"]
    series = {}
    for member in "abc":
        labels = f'job="millpond", instance="{member}"'
        of_billing = f'{labels}, topic="orders", subscription="billing"'
        series[f"millpond_build_info{{{labels}}}"] = "1+0x10"
        series[f'millpond_cluster_role{{{labels}, role="leader"}}'] = f"{int(has_leader and member == 'a')}+0x10"
        series[f"millpond_subscription_demand{{{of_billing}}}"] = f"{demand}+0x10"
        series[f"millpond_subscription_delivered_total{{{of_billing}}}"] = delivered
    samples = [{"labels": "{}", "value": value} for value in expected]
    case = {
        "interval": "30s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": trigger["metadata"]["query"], "eval_time": "4m", "exp_samples": samples}],
    }
    file = tmp_path / "test.yml"
    file.write_text(yaml.safe_dump({"rule_files": [str(DEPLOY / "prometheus/recording.yml")], "tests": [case]}))
    run("promtool", "test", "rules", file)
