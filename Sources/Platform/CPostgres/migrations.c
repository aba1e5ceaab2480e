// The compiler embeds the files of deploy/migrations. A new file needs an array and a list entry.
#include "CPostgres.h"

#pragma clang diagnostic ignored "-Wc23-extensions"

static const unsigned char accounts[] = {
#embed "../../../deploy/migrations/0001-accounts.sql"
    , 0};

static const unsigned char outbox[] = {
#embed "../../../deploy/migrations/outbox/0001-outbox.sql"
    , 0};

static const unsigned char mirror_guards[] = {
#embed "../../../deploy/migrations/outbox/0002-mirror-guards.sql"
    , 0};

static const unsigned char one_cluster[] = {
#embed "../../../deploy/migrations/outbox/0003-one-cluster.sql"
    , 0};

static const unsigned char entry_ids[] = {
#embed "../../../deploy/migrations/outbox/0004-entry-ids.sql"
    , 0};

static const unsigned char muted_entries[] = {
#embed "../../../deploy/migrations/outbox/0005-muted-entries.sql"
    , 0};

static const unsigned char reserved_name[] = {
#embed "../../../deploy/migrations/outbox/0006-reserved-name.sql"
    , 0};

// A null pointer ends each series.
static const unsigned char *const migrations[][7] = {
    {accounts}, {outbox, mirror_guards, one_cluster, entry_ids, muted_entries, reserved_name}};

int postgres_series_length(int series) {
    int count = 0;
    while (migrations[series][count]) count++;
    return count;
}

const char *postgres_series_sql(int series, int version) { return (const char *)migrations[series][version - 1]; }
