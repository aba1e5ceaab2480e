// The compiler embeds the files of deploy/migrations. A new file takes an array and a place in the list.
#include "CPostgres.h"

#pragma clang diagnostic ignored "-Wc23-extensions"

static const unsigned char accounts[] = {
#embed "../../deploy/migrations/0001-accounts.sql"
    , 0};

static const unsigned char *const migrations[] = {accounts};

int postgres_migration_count(void) { return sizeof migrations / sizeof migrations[0]; }

const char *postgres_migration(int version) { return (const char *)migrations[version - 1]; }
