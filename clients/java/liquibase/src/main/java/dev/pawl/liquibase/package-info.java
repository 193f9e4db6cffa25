/** Liquibase extensions that take the changelog lock from Pawl. Liquibase finds them by itself. */
package dev.pawl.liquibase;
