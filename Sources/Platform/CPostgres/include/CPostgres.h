#pragma once

// One connection to PostgreSQL, through a libpq that is loaded at the first use. Every call may block until
// its time limit. One thread at a time may use a connection.
struct postgres;

// Not yet connected. NULL: libpq is not installed.
struct postgres *postgres_make(void);
void postgres_free(struct postgres *);

// These three return 0 for a failure, which postgres_reason describes.
int postgres_connect(struct postgres *, const char *url);
// `values` are `count` texts, each ended by a zero byte. Without values, `sql` may be several statements.
int postgres_run(struct postgres *, const char *sql, const char *values, int count, int timeout_ms);
// Reads what the server has sent unasked.
int postgres_listen(struct postgres *, int *is_notified);

void postgres_disconnect(struct postgres *);
// -1 without a connection.
int postgres_socket(const struct postgres *);

// The result of the last statement. NULL is an empty text.
int postgres_rows(const struct postgres *);
int postgres_columns(const struct postgres *);
const char *postgres_value(const struct postgres *, int row, int column);

// The last failure in one line, and its SQLSTATE, which is empty if the server did not answer.
const char *postgres_reason(const struct postgres *);
const char *postgres_state(const struct postgres *);

// The files of deploy/migrations. Series 0 is for accounts, and 1 for the outbox. Each begins at version 1.
int postgres_series_length(int series);
const char *postgres_series_sql(int series, int version);
