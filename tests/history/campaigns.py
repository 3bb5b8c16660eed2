"""Configuration that comes and goes. Each day has a service, route, limit and job with a new name."""

import json
import shutil

from clients import fetch_status
from deployment import Deployment, Document, document, http_job, retry
from processes import UNAVAILABLE, Node, Sidecar


class Campaign:
    def __init__(self, deployment: Deployment, day: int) -> None:
        self.deployment = deployment
        self.name = f"campaign-{day}"
        self.edition = 0
        self.coupons = 0

        flags = [deployment.join_flag(self.name), f"--port=80:{deployment.shop.web_port}/http"]
        log = deployment.logs / "campaign-sidecars.log"
        self.sidecar = Sidecar(self.name, deployment.shop_machine, deployment.binary, log, flags, slot=1)

    @property
    def path(self) -> str:
        return f"/{self.name}/{self.edition}"

    def documents(self) -> list[Document]:
        rewrite = {"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplaceFullPath", "replaceFullPath": "/cart"}}}
        rule = {
            "matches": [{"path": {"value": self.path}}],
            "filters": [rewrite],
            "backendRefs": [{"name": self.name, "port": 80}],
        }
        limit = {"name": self.name, "rate": 1, "period": "1h", "key": ["query:coupon"], "scope": "cluster"}
        targets = [{"kind": "HTTPRoute", "name": self.name}]
        return [
            document("Service", self.name, {"ports": [{"port": 80, "appProtocol": "http"}]}),
            document("HTTPRoute", self.name, {"parentRefs": [{"name": "shop"}], "rules": [rule]}),
            document("RateLimitPolicy", self.name, {"targetRefs": targets, "limits": [limit]}),
            http_job(self.name),
        ]

    def begin(self, node: Node) -> None:
        self.sidecar.start()
        self.publish(node)

    def publish(self, node: Node) -> None:
        """Moves the campaign's page to a new path."""
        self.edition += 1
        self.deployment.apply(node, self.documents())

    def end(self, node: Node) -> None:
        def delete() -> None:
            # An attempt that has failed may still have taken effect.
            if self.name in node.cli("get httproutes").split():
                node.cli("delete -f -", json.dumps(self.documents()))

        retry(delete)
        self.sidecar.stop()
        shutil.rmtree(self.sidecar.data_dir)

    def defects(self) -> list[str]:
        """Redeems a new coupon at each node. All must serve the newest path, and share the limit."""
        self.coupons += 1
        target = f"{self.path}?coupon={self.coupons}"
        try:
            statuses = [fetch_status(self.deployment, node, target) for node in self.deployment.nodes]
        except UNAVAILABLE as error:
            return [f"{target} fails: {error!r}"]

        expected = [200, 429, 429]
        return [] if statuses == expected else [f"the nodes respond to {target} with {statuses} instead of {expected}"]
