/** A ShedLock provider that takes its locks from Pawl. */
package dev.pawl.shedlock;
