"""Configuration that comes and goes. Each day has a service, route, limit and job with a new name."""

import json
import shutil

from clients import fetch_status
from deployment import Deployment, Document, document, http_job, retry
from processes import UNAVAILABLE, Node, Sidecar
from stacks import Failure


class Campaign:
    def __init__(self, deployment: Deployment, day: int) -> None:
        self.deployment = deployment
        self.name = f"campaign-{day}"
        self.edition = 0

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
        limit = {"name": self.name, "rate": 10_000, "period": "1h", "key": ["client.address"], "scope": "cluster"}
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
        found = []
        for node in self.deployment.nodes:
            try:
                if (status := fetch_status(self.deployment, node, self.path)) != 200:
                    raise Failure(f"status {status}")
            except UNAVAILABLE as error:
                found.append(f"{node.name} does not serve {self.path}: {error}")
        return found
