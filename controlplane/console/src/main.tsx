// The frame of the console: navigation, the current view, and the state of the connection.

import { Component, type ComponentChildren, type ComponentType, render } from "preact";
import { useEffect } from "preact/hooks";
import { token } from "./api/client";
import { Toast } from "./components/actions";
import { Badge, Empty, Loaded, Notice, Time } from "./components/basics";
import { SignInButton, SignInDialog } from "./components/sign-in";
import { nodeLabel, plural } from "./format";
import { type Cluster, cluster, watchCluster } from "./model/cluster";
import { Link, navigate, useSegments, viewUrl } from "./router";
import { useStore } from "./store";
import { theme, toggleTheme } from "./theme";
import { Cache } from "./views/cache";
import { Configuration } from "./views/configuration";
import { Jobs } from "./views/jobs";
import { Keys } from "./views/keys";
import { Limits } from "./views/limits";
import { Overview } from "./views/overview";
import { Routes } from "./views/routes";
import { Services } from "./views/services";
import { Tap } from "./views/tap";

interface View {
  path: string;
  title: string;
  /** An SVG path in a square of 24 units. */
  icon: string;
  component: ComponentType<{ cluster: Cluster }>;
}

const VIEWS: View[] = [
  { path: "", title: "Overview", component: Overview, icon: "M3 12h4l3-7 4 14 3-7h4" },
  { path: "routes", title: "Routes", component: Routes, icon: "M3 12h6l4-6h8M9 12l4 6h8M18 3l3 3-3 3M18 15l3 3-3 3" },
  { path: "services", title: "Services", component: Services, icon: "M3 9h6v6H3zM15 3h6v6h-6zM15 15h6v6h-6zM9 11l6-4M9 13l6 4" },
  { path: "cache", title: "Cache", component: Cache, icon: "M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0" },
  { path: "limits", title: "Limits", component: Limits, icon: "M5 19a9 9 0 1 1 14 0M12 14l4-5" },
  { path: "jobs", title: "Jobs", component: Jobs, icon: "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18M12 7v5l3 3" },
  { path: "configuration", title: "Configuration", component: Configuration, icon: "M5 3h9l5 5v13H5zM9 12h6M9 16h6" },
  { path: "tap", title: "Tap", component: Tap, icon: "M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14M16 16l5 5" },
  { path: "keys", title: "Keys", component: Keys, icon: "M8 11a5 5 0 1 0 0 10 5 5 0 0 0 0-10M12 12l8-8M17 7l3 3" },
];

/** The keys 1 to 9 select a view, and / selects the search box. */
function handleShortcut(event: KeyboardEvent) {
  const isTyping = event.target instanceof Element && event.target.closest("input, select, dialog");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey) return;
  const view = VIEWS[Number(event.key) - 1];
  const search = document.querySelector<HTMLInputElement>("input[type=search]");
  if (view) {
    navigate(viewUrl(view.path));
  } else if (event.key === "/" && search) {
    event.preventDefault();
    search.select();
  }
}

/** Keeps the navigation usable if a view cannot render a response. */
class ErrorBoundary extends Component<{ children: ComponentChildren }, { error?: unknown }> {
  static override getDerivedStateFromError(error: unknown) {
    return { error };
  }

  override render() {
    const { error } = this.state;
    return error ? <Empty title="This view has failed">{String(error)}. Reload the page.</Empty> : this.props.children;
  }
}

function Session() {
  const { data, error } = useStore(cluster);
  const hasToken = useStore(token) !== "";
  const otherTheme = useStore(theme) === "dark" ? "Light" : "Dark";
  const user = data?.user.role ? data.user : undefined;
  return (
    <footer>
      {data && (
        <p>
          <i class={`dot ${error ? "bad" : "good"}`} /> {nodeLabel(data.stats.node)} <span class="muted">· v{data.status.version}</span>
        </p>
      )}
      <p class="muted">{user ? `${user.name} (${user.role})` : "Not signed in"}</p>
      <div class="row">
        {user && hasToken ? (
          <button type="button" onClick={() => (token.value = "")}>
            Sign out
          </button>
        ) : (
          <SignInButton />
        )}
        <button type="button" aria-label={`${otherTheme} theme`} onClick={toggleTheme}>
          {otherTheme}
        </button>
      </div>
    </footer>
  );
}

function Sidebar({ current, problems }: { current?: View; problems: number }) {
  return (
    <aside>
      <div class="brand">
        <img src="/ui/assets/icon.svg" alt="" width={26} height={26} />
        Corelane
      </div>
      <nav aria-label="Views">
        {VIEWS.map((view, index) => (
          <Link key={view.path} to={viewUrl(view.path)} current={view === current}>
            <svg viewBox="0 0 24 24" aria-hidden="true">
              <path d={view.icon} />
            </svg>
            {view.title}
            {view.path === "" && problems > 0 && <Badge tone="bad" title={plural(problems, "problem")}>{problems}</Badge>}
            <kbd aria-hidden="true">{index + 1}</kbd>
          </Link>
        ))}
      </nav>
      <Session />
    </aside>
  );
}

function Unreachable({ updatedAtMs }: { updatedAtMs?: number }) {
  return (
    <Notice tone="bad">
      <span>
        <strong>The node at {location.host} is unreachable.</strong> The console keeps trying.{" "}
        {updatedAtMs && (
          <>
            This data is from <Time at={updatedAtMs} />. Every other node of the cluster has a console, too.
          </>
        )}
      </span>
    </Notice>
  );
}

function App() {
  const segments = useSegments();
  const state = useStore(cluster);
  const view = VIEWS.find(({ path }) => path === (segments[0] === "overview" ? "" : (segments[0] ?? "")));
  const path = segments.join("/");
  const isUnreachable = state.error?.status === 0;
  useEffect(() => {
    document.title = view ? `${view.title} · Corelane` : "Corelane";
    scrollTo(0, 0);
  }, [view, path]);
  return (
    <>
      <a class="skip" href="#content">
        Skip to content
      </a>
      <Sidebar current={view} problems={state.data?.status.problems?.length ?? 0} />
      <main id="content" tabIndex={-1}>
        {isUnreachable && <Unreachable updatedAtMs={state.data?.updatedAtMs} />}
        <div class={isUnreachable ? "view outdated" : "view"}>
          <ErrorBoundary key={path}>
            {view ? <Loaded query={state}>{(data) => <view.component cluster={data} />}</Loaded> : <Empty title="This page does not exist" />}
          </ErrorBoundary>
        </div>
      </main>
      <SignInDialog />
      <Toast />
    </>
  );
}

addEventListener("keydown", handleShortcut);
watchCluster();
render(<App />, document.getElementById("app") ?? document.body);
