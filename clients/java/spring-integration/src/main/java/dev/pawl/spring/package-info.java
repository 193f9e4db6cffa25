/** A lock registry for Spring Integration that takes its locks from Pawl. */
package dev.pawl.spring;
