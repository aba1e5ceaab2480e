// The files of `files`, `clients` and `docs`, made into the binary by the compiler: #embed leaves them as plain
// files that people edit, check and open in a browser, and a changed one is compiled anew. A new file takes an
// array and a row.
#include "CConsole.h"

#include <string.h>

#pragma clang diagnostic ignored "-Wc23-extensions"

static const unsigned char landing_html[] = {
#embed "files/landing.html"
};
static const unsigned char client_html[] = {
#embed "files/client.html"
};
static const unsigned char docs_html[] = {
#embed "files/docs.html"
};
static const unsigned char needletail_js[] = {
#embed "../../clients/javascript/needletail.js"
};
static const unsigned char needletail_inbox_js[] = {
#embed "../../clients/javascript/needletail-inbox.js"
};
static const unsigned char openapi_json[] = {
#embed "../../docs/reference/openapi.json"
};
static const unsigned char needletail_d_ts[] = {
#embed "../../clients/javascript/needletail.d.ts"
};
static const unsigned char service_worker_js[] = {
#embed "../../clients/javascript/service-worker.js"
};
static const unsigned char needletail_py[] = {
#embed "../../clients/python/needletail/__init__.py"
};
static const unsigned char style_css[] = {
#embed "files/style.css"
};
static const unsigned char logo_svg[] = {
#embed "files/logo.svg"
};
static const unsigned char page_js[] = {
#embed "files/page.js"
};
static const unsigned char landing_js[] = {
#embed "files/landing.js"
};
static const unsigned char client_js[] = {
#embed "files/client.js"
};
static const unsigned char docs_js[] = {
#embed "files/docs.js"
};
static const unsigned char markdown_js[] = {
#embed "files/markdown.js"
};
static const unsigned char highlight_js[] = {
#embed "files/highlight.js"
};
static const unsigned char console_downloads_js[] = {
#embed "files/console/downloads.js"
};
static const unsigned char console_uploads_js[] = {
#embed "files/console/uploads.js"
};
static const unsigned char console_api_js[] = {
#embed "files/console/api.js"
};
static const unsigned char console_console_css[] = {
#embed "files/console/console.css"
};
static const unsigned char console_dashboard_html[] = {
#embed "files/console/dashboard.html"
};
static const unsigned char console_login_html[] = {
#embed "files/console/login.html"
};
static const unsigned char console_main_js[] = {
#embed "files/console/main.js"
};
static const unsigned char console_parts_js[] = {
#embed "files/console/parts.js"
};
static const unsigned char console_menu_js[] = {
#embed "files/console/menu.js"
};
static const unsigned char console_history_js[] = {
#embed "files/console/history.js"
};
static const unsigned char console_findings_js[] = {
#embed "files/console/findings.js"
};
static const unsigned char console_diagnosis_js[] = {
#embed "files/console/diagnosis.js"
};
static const unsigned char console_push_js[] = {
#embed "files/console/push.js"
};
static const unsigned char console_recipient_js[] = {
#embed "files/console/recipient.js"
};
static const unsigned char console_topics_js[] = {
#embed "files/console/topics.js"
};
static const unsigned char console_pulse_js[] = {
#embed "files/console/pulse.js"
};
static const unsigned char console_records_js[] = {
#embed "files/console/records.js"
};
static const unsigned char console_session_js[] = {
#embed "files/console/session.js"
};
static const unsigned char console_signup_html[] = {
#embed "files/console/signup.html"
};
static const unsigned char console_value_js[] = {
#embed "files/console/value.js"
};
static const unsigned char console_words_js[] = {
#embed "files/console/words.js"
};
static const unsigned char view_admin_js[] = {
#embed "files/console/views/admin.js"
};
static const unsigned char view_api_keys_js[] = {
#embed "files/console/views/api-keys.js"
};
static const unsigned char view_cluster_js[] = {
#embed "files/console/views/cluster.js"
};
static const unsigned char view_channels_js[] = {
#embed "files/console/views/channels.js"
};
static const unsigned char view_hooks_js[] = {
#embed "files/console/views/hooks.js"
};
static const unsigned char view_log_js[] = {
#embed "files/console/views/log.js"
};
static const unsigned char view_keys_js[] = {
#embed "files/console/views/keys.js"
};
static const unsigned char view_live_lists_js[] = {
#embed "files/console/views/live-lists.js"
};
static const unsigned char view_recipient_lists_js[] = {
#embed "files/console/views/recipient-lists.js"
};
static const unsigned char view_live_js[] = {
#embed "files/console/views/live.js"
};
static const unsigned char view_one_key_js[] = {
#embed "files/console/views/one-key.js"
};
static const unsigned char view_overview_js[] = {
#embed "files/console/views/overview.js"
};
static const unsigned char view_sign_in_js[] = {
#embed "files/console/views/sign-in.js"
};
static const unsigned char view_files_js[] = {
#embed "files/console/views/files.js"
};
static const unsigned char view_usage_js[] = {
#embed "files/console/views/usage.js"
};
static const unsigned char search_js[] = {
#embed "files/search.js"
};
static const unsigned char readme_md[] = {
#embed "../../docs/README.md"
};
static const unsigned char live_dashboard_md[] = {
#embed "../../docs/guides/live-dashboard.md"
};
static const unsigned char console_md[] = {
#embed "../../docs/guides/console.md"
};
static const unsigned char recipes_md[] = {
#embed "../../docs/guides/recipes.md"
};
static const unsigned char your_own_tokens_md[] = {
#embed "../../docs/guides/your-own-tokens.md"
};
static const unsigned char ai_answer_md[] = {
#embed "../../docs/guides/ai-answer.md"
};
static const unsigned char coming_from_md[] = {
#embed "../../docs/guides/coming-from.md"
};
static const unsigned char htmx_md[] = {
#embed "../../docs/guides/htmx.md"
};
static const unsigned char webhooks_md[] = {
#embed "../../docs/guides/webhooks.md"
};
static const unsigned char pusher_md[] = {
#embed "../../docs/guides/pusher.md"
};
static const unsigned char push_from_postgresql_md[] = {
#embed "../../docs/guides/push-from-postgresql.md"
};
static const unsigned char concepts_md[] = {
#embed "../../docs/guides/concepts.md"
};
static const unsigned char bell_md[] = {
#embed "../../docs/guides/bell.md"
};
static const unsigned char inbox_element_md[] = {
#embed "../../docs/reference/inbox-element.md"
};
static const unsigned char web_push_md[] = {
#embed "../../docs/guides/web-push.md"
};
static const unsigned char phones_md[] = {
#embed "../../docs/guides/phones.md"
};
static const unsigned char hooks_md[] = {
#embed "../../docs/reference/hooks.md"
};
static const unsigned char inboxes_md[] = {
#embed "../../docs/guides/inboxes.md"
};
static const unsigned char import_md[] = {
#embed "../../docs/guides/import.md"
};
static const unsigned char notifications_md[] = {
#embed "../../docs/guides/notifications.md"
};
static const unsigned char files_md[] = {
#embed "../../docs/reference/files.md"
};
static const unsigned char logs_md[] = {
#embed "../../docs/reference/logs.md"
};
static const unsigned char spread_md[] = {
#embed "../../docs/guides/spread.md"
};
static const unsigned char spread_redis_md[] = {
#embed "../../docs/reference/spread-redis.md"
};
static const unsigned char chat_md[] = {
#embed "../../docs/guides/chat.md"
};
static const unsigned char presence_md[] = {
#embed "../../docs/guides/presence.md"
};
static const unsigned char cache_md[] = {
#embed "../../docs/guides/cache.md"
};
static const unsigned char scripts_md[] = {
#embed "../../docs/guides/scripts.md"
};
static const unsigned char install_md[] = {
#embed "../../docs/guides/install.md"
};
static const unsigned char receive_files_md[] = {
#embed "../../docs/guides/receive-files.md"
};
static const unsigned char tls_md[] = {
#embed "../../docs/guides/tls.md"
};
static const unsigned char proxy_md[] = {
#embed "../../docs/guides/proxy.md"
};
static const unsigned char moving_over_md[] = {
#embed "../../docs/guides/moving-over.md"
};
static const unsigned char production_md[] = {
#embed "../../docs/guides/production.md"
};
static const unsigned char troubleshooting_md[] = {
#embed "../../docs/guides/troubleshooting.md"
};
static const unsigned char alerts_md[] = {
#embed "../../docs/guides/alerts.md"
};
static const unsigned char capacity_md[] = {
#embed "../../docs/guides/capacity.md"
};
static const unsigned char operations_md[] = {
#embed "../../docs/reference/operations.md"
};
static const unsigned char durability_md[] = {
#embed "../../docs/reference/durability.md"
};
static const unsigned char http_md[] = {
#embed "../../docs/reference/http.md"
};
static const unsigned char live_updates_md[] = {
#embed "../../docs/reference/live-updates.md"
};
static const unsigned char websocket_md[] = {
#embed "../../docs/reference/websocket.md"
};
static const unsigned char clients_md[] = {
#embed "../../docs/reference/clients.md"
};
static const unsigned char postgresql_md[] = {
#embed "../../docs/guides/postgresql.md"
};
static const unsigned char service_md[] = {
#embed "../../docs/guides/service.md"
};
static const unsigned char cluster_md[] = {
#embed "../../docs/guides/cluster.md"
};
static const unsigned char cluster_concepts_md[] = {
#embed "../../docs/guides/cluster-concepts.md"
};
static const unsigned char cluster_guarantees_md[] = {
#embed "../../docs/reference/cluster-guarantees.md"
};
static const unsigned char access_md[] = {
#embed "../../docs/reference/access.md"
};
static const unsigned char commands_md[] = {
#embed "../../docs/reference/commands.md"
};
static const unsigned char differences_from_redis_md[] = {
#embed "../../docs/reference/differences-from-redis.md"
};
static const unsigned char cli_md[] = {
#embed "../../docs/reference/cli.md"
};
static const unsigned char options_md[] = {
#embed "../../docs/reference/options.md"
};
static const unsigned char architecture_md[] = {
#embed "../../docs/internals/ARCHITECTURE.md"
};
static const unsigned char promises_md[] = {
#embed "../../docs/internals/promises.md"
};
static const unsigned char where_is_what_md[] = {
#embed "../../docs/internals/where-is-what.md"
};
static const unsigned char compiler_workarounds_md[] = {
#embed "../../docs/internals/compiler-workarounds.md"
};
static const unsigned char glossary_md[] = {
#embed "../../docs/internals/GLOSSARY.md"
};
static const unsigned char transactions_md[] = {
#embed "../../docs/reference/transactions.md"
};
static const unsigned char formats_md[] = {
#embed "../../docs/internals/formats.md"
};
static const unsigned char performance_md[] = {
#embed "../../docs/reference/performance.md"
};
static const unsigned char dependencies_md[] = {
#embed "../../docs/internals/dependencies.md"
};
static const unsigned char vps_md[] = {
#embed "../../docs/guides/vps.md"
};
static const unsigned char counts_md[] = {
#embed "../../docs/reference/counts.md"
};
static const unsigned char outside_tests_md[] = {
#embed "../../docs/reference/outside-tests.md"
};
static const unsigned char bench_md[] = {
#embed "../../docs/reference/bench.md"
};

#define HTML "text/html; charset=utf-8"
#define JSON "application/json"
#define MARKDOWN "text/markdown; charset=utf-8"
#define PICTURE "image/svg+xml"
#define SCRIPT "text/javascript; charset=utf-8"
#define STYLE "text/css; charset=utf-8"
#define TEXT "text/plain; charset=utf-8"
#define FILE(path, type, bytes) { path, type, bytes, sizeof bytes }

static const struct ConsoleFile files[] = {
    FILE("/", HTML, landing_html),
    FILE("/client", HTML, client_html),
    FILE("/docs", HTML, docs_html),
    FILE("/needletail.js", SCRIPT, needletail_js),
    FILE("/needletail-inbox.js", SCRIPT, needletail_inbox_js),
    FILE("/openapi.json", JSON, openapi_json),
    FILE("/assets/needletail.d.ts", TEXT, needletail_d_ts),
    FILE("/assets/service-worker.js", TEXT, service_worker_js),
    FILE("/assets/needletail.py", TEXT, needletail_py),
    FILE("/assets/style.css", STYLE, style_css),
    FILE("/assets/logo.svg", PICTURE, logo_svg),
    FILE("/assets/page.js", SCRIPT, page_js),
    FILE("/assets/landing.js", SCRIPT, landing_js),
    FILE("/assets/client.js", SCRIPT, client_js),
    FILE("/assets/docs.js", SCRIPT, docs_js),
    FILE("/assets/markdown.js", SCRIPT, markdown_js),
    FILE("/assets/highlight.js", SCRIPT, highlight_js),
    FILE("/assets/console/downloads.js", SCRIPT, console_downloads_js),
    FILE("/assets/console/uploads.js", SCRIPT, console_uploads_js),
    FILE("/assets/console/api.js", SCRIPT, console_api_js),
    FILE("/assets/console/console.css", STYLE, console_console_css),
    FILE("/dashboard", HTML, console_dashboard_html),
    FILE("/login", HTML, console_login_html),
    FILE("/assets/console/main.js", SCRIPT, console_main_js),
    FILE("/assets/console/parts.js", SCRIPT, console_parts_js),
    FILE("/assets/console/menu.js", SCRIPT, console_menu_js),
    FILE("/assets/console/history.js", SCRIPT, console_history_js),
    FILE("/assets/console/findings.js", SCRIPT, console_findings_js),
    FILE("/assets/console/diagnosis.js", SCRIPT, console_diagnosis_js),
    FILE("/assets/console/push.js", SCRIPT, console_push_js),
    FILE("/assets/console/recipient.js", SCRIPT, console_recipient_js),
    FILE("/assets/console/topics.js", SCRIPT, console_topics_js),
    FILE("/assets/console/pulse.js", SCRIPT, console_pulse_js),
    FILE("/assets/console/records.js", SCRIPT, console_records_js),
    FILE("/assets/console/session.js", SCRIPT, console_session_js),
    FILE("/signup", HTML, console_signup_html),
    FILE("/assets/console/value.js", SCRIPT, console_value_js),
    FILE("/assets/console/words.js", SCRIPT, console_words_js),
    FILE("/assets/console/views/admin.js", SCRIPT, view_admin_js),
    FILE("/assets/console/views/api-keys.js", SCRIPT, view_api_keys_js),
    FILE("/assets/console/views/cluster.js", SCRIPT, view_cluster_js),
    FILE("/assets/console/views/channels.js", SCRIPT, view_channels_js),
    FILE("/assets/console/views/hooks.js", SCRIPT, view_hooks_js),
    FILE("/assets/console/views/log.js", SCRIPT, view_log_js),
    FILE("/assets/console/views/keys.js", SCRIPT, view_keys_js),
    FILE("/assets/console/views/live-lists.js", SCRIPT, view_live_lists_js),
    FILE("/assets/console/views/recipient-lists.js", SCRIPT, view_recipient_lists_js),
    FILE("/assets/console/views/live.js", SCRIPT, view_live_js),
    FILE("/assets/console/views/one-key.js", SCRIPT, view_one_key_js),
    FILE("/assets/console/views/overview.js", SCRIPT, view_overview_js),
    FILE("/assets/console/views/sign-in.js", SCRIPT, view_sign_in_js),
    FILE("/assets/console/views/files.js", SCRIPT, view_files_js),
    FILE("/assets/console/views/usage.js", SCRIPT, view_usage_js),
    FILE("/assets/search.js", SCRIPT, search_js),
    FILE("/assets/docs/README.md", MARKDOWN, readme_md),
    FILE("/assets/docs/live-dashboard.md", MARKDOWN, live_dashboard_md),
    FILE("/assets/docs/console.md", MARKDOWN, console_md),
    FILE("/assets/docs/recipes.md", MARKDOWN, recipes_md),
    FILE("/assets/docs/your-own-tokens.md", MARKDOWN, your_own_tokens_md),
    FILE("/assets/docs/ai-answer.md", MARKDOWN, ai_answer_md),
    FILE("/assets/docs/coming-from.md", MARKDOWN, coming_from_md),
    FILE("/assets/docs/htmx.md", MARKDOWN, htmx_md),
    FILE("/assets/docs/inboxes.md", MARKDOWN, inboxes_md),
    FILE("/assets/docs/import.md", MARKDOWN, import_md),
    FILE("/assets/docs/notifications.md", MARKDOWN, notifications_md),
    FILE("/assets/docs/webhooks.md", MARKDOWN, webhooks_md),
    FILE("/assets/docs/pusher.md", MARKDOWN, pusher_md),
    FILE("/assets/docs/push-from-postgresql.md", MARKDOWN, push_from_postgresql_md),
    FILE("/assets/docs/concepts.md", MARKDOWN, concepts_md),
    FILE("/assets/docs/bell.md", MARKDOWN, bell_md),
    FILE("/assets/docs/inbox-element.md", MARKDOWN, inbox_element_md),
    FILE("/assets/docs/web-push.md", MARKDOWN, web_push_md),
    FILE("/assets/docs/phones.md", MARKDOWN, phones_md),
    FILE("/assets/docs/hooks.md", MARKDOWN, hooks_md),
    FILE("/assets/docs/files.md", MARKDOWN, files_md),
    FILE("/assets/docs/logs.md", MARKDOWN, logs_md),
    FILE("/assets/docs/spread.md", MARKDOWN, spread_md),
    FILE("/assets/docs/spread-redis.md", MARKDOWN, spread_redis_md),
    FILE("/assets/docs/chat.md", MARKDOWN, chat_md),
    FILE("/assets/docs/presence.md", MARKDOWN, presence_md),
    FILE("/assets/docs/cache.md", MARKDOWN, cache_md),
    FILE("/assets/docs/scripts.md", MARKDOWN, scripts_md),
    FILE("/assets/docs/install.md", MARKDOWN, install_md),
    FILE("/assets/docs/receive-files.md", MARKDOWN, receive_files_md),
    FILE("/assets/docs/tls.md", MARKDOWN, tls_md),
    FILE("/assets/docs/proxy.md", MARKDOWN, proxy_md),
    FILE("/assets/docs/production.md", MARKDOWN, production_md),
    FILE("/assets/docs/moving-over.md", MARKDOWN, moving_over_md),
    FILE("/assets/docs/troubleshooting.md", MARKDOWN, troubleshooting_md),
    FILE("/assets/docs/alerts.md", MARKDOWN, alerts_md),
    FILE("/assets/docs/capacity.md", MARKDOWN, capacity_md),
    FILE("/assets/docs/operations.md", MARKDOWN, operations_md),
    FILE("/assets/docs/durability.md", MARKDOWN, durability_md),
    FILE("/assets/docs/http.md", MARKDOWN, http_md),
    FILE("/assets/docs/live-updates.md", MARKDOWN, live_updates_md),
    FILE("/assets/docs/websocket.md", MARKDOWN, websocket_md),
    FILE("/assets/docs/clients.md", MARKDOWN, clients_md),
    FILE("/assets/docs/cluster.md", MARKDOWN, cluster_md),
    FILE("/assets/docs/cluster-concepts.md", MARKDOWN, cluster_concepts_md),
    FILE("/assets/docs/cluster-guarantees.md", MARKDOWN, cluster_guarantees_md),
    FILE("/assets/docs/access.md", MARKDOWN, access_md),
    FILE("/assets/docs/postgresql.md", MARKDOWN, postgresql_md),
    FILE("/assets/docs/service.md", MARKDOWN, service_md),
    FILE("/assets/docs/commands.md", MARKDOWN, commands_md),
    FILE("/assets/docs/differences-from-redis.md", MARKDOWN, differences_from_redis_md),
    FILE("/assets/docs/cli.md", MARKDOWN, cli_md),
    FILE("/assets/docs/options.md", MARKDOWN, options_md),
    FILE("/assets/docs/ARCHITECTURE.md", MARKDOWN, architecture_md),
    FILE("/assets/docs/promises.md", MARKDOWN, promises_md),
    FILE("/assets/docs/where-is-what.md", MARKDOWN, where_is_what_md),
    FILE("/assets/docs/compiler-workarounds.md", MARKDOWN, compiler_workarounds_md),
    FILE("/assets/docs/GLOSSARY.md", MARKDOWN, glossary_md),
    FILE("/assets/docs/transactions.md", MARKDOWN, transactions_md),
    FILE("/assets/docs/formats.md", MARKDOWN, formats_md),
    FILE("/assets/docs/performance.md", MARKDOWN, performance_md),
    FILE("/assets/docs/dependencies.md", MARKDOWN, dependencies_md),
    FILE("/assets/docs/vps.md", MARKDOWN, vps_md),
    FILE("/assets/docs/counts.md", MARKDOWN, counts_md),
    FILE("/assets/docs/outside-tests.md", MARKDOWN, outside_tests_md),
    FILE("/assets/docs/bench.md", MARKDOWN, bench_md),
};

static const struct ConsoleFile *find(const char *folder, const void *name, size_t count, const char *end) {
    const size_t before = strlen(folder), after = strlen(end);
    for (size_t at = 0; at < sizeof files / sizeof files[0]; at++) {
        const char *own = files[at].path;
        if (strlen(own) == before + count + after && memcmp(own, folder, before) == 0 &&
            memcmp(own + before, name, count) == 0 && strcmp(own + before + count, end) == 0)
            return &files[at];
    }
    return NULL;
}

const struct ConsoleFile *console_file(const void *path, size_t pathCount) {
    // One page shows every document, by its address.
    const char *docs = "/docs/";
    const size_t count = strlen(docs);
    if (pathCount > count && memcmp(path, docs, count) == 0 &&
        find("/assets/docs/", (const char *)path + count, pathCount - count, ".md"))
        return find("/docs", "", 0, "");
    return find("", path, pathCount, "");
}
